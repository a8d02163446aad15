"""Rule R1 for the whole acceptor: nothing that it has told is ever lost or changed.

Each rule that this rests on is also broken on purpose, and then some history must go wrong.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import trio

from paxoskv.errors import ProtocolError, StoreDamaged
from paxoskv.member.acceptor._records import RecordBuffer
from paxoskv.member.acceptor.answers import Answer, Answers
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.keys import Keys
from tests.member.storage import disks
from tests.support.breaks import find_error, replacement
from tests.tiers import sizes

from .histories import History, Wrong

HISTORIES = int(os.environ.get("PAXOSKV_HISTORIES", "40"))
"""How many histories there are. A thousand take some minutes."""


def run(histories: int) -> Counter[str]:
    """Run histories. Return how often each kind of thing has happened."""
    events: Counter[str] = Counter()
    for seed in range(histories):
        history = History(seed)
        history.run()
        events += history.events
    return events


@pytest.mark.parametrize("histories", sizes(3, HISTORIES))
def test_r1_nothing_that_was_reported_is_ever_lost_or_changed(histories: int) -> None:
    events = run(histories)
    assert min(events["kills"], events["flush"]) > histories
    if histories == HISTORIES:  # a few histories may have no failure
        assert events["failures"] > histories


def test_another_trio_thread_changes_no_history() -> None:
    async def spin() -> None:
        while not has_ended.is_set():  # noqa: ASYNC110
            await trio.sleep(0.001)

    alone, has_ended = run(1), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(trio.run, spin)
        try:
            assert run(1) == alone
        finally:
            has_ended.set()


# --- Breaks -------------------------------------------------------------------------------


async def _skip_the_sync_for_clients(self: Host, client: bytes = b"") -> None:
    if not client:
        await durable(self)


def _lose_the_rest_of_a_bad_frame(self: Answers, sender: bytes, payload: bytes) -> Answer:
    before = len(self.record.frames)
    try:
        return answer(self, sender, payload)
    except ProtocolError:
        del self.record.frames[before:]
        raise


def _sync_and_hope(self: disks.File) -> None:
    with suppress(OSError):
        sync(self)


def _forget_how_many_were_kept(self: RecordBuffer, keep: int) -> bytes:
    return take(self, 99)


def _leave_out_the_first(self: Checkpoint, keys: Keys, record: int) -> None:
    begin(self, keys, record)
    next(self._unwritten, None)


answer, take, begin = Answers.answer, RecordBuffer.take, Checkpoint.__init__
sync, durable = disks.File.sync, Host.durable

BREAKS = {
    "a reply is sent before the fsync": replacement(Host, "durable", _skip_the_sync_for_clients),
    "a failed sync goes unnoticed": replacement(disks.File, "sync", _sync_and_hope),
    "a frame with a bad request is not recorded": replacement(
        Answers, "answer", _lose_the_rest_of_a_bad_frame
    ),
    "a record does not say how many versions were kept": replacement(
        RecordBuffer, "take", _forget_how_many_were_kept
    ),
    "what is chosen is not journaled after a rotation": replacement(
        RecordBuffer, "on_rotation", lambda self: setattr(self, "requests_since_rotation", 0)
    ),
    "a changed key is not saved": replacement(Checkpoint, "__init__", _leave_out_the_first),
    "keys are not flushed": replacement(disks.Rows, "flush", lambda self: None),
}

VIOLATIONS = dict.fromkeys(BREAKS, "its top is .*, and was") | {
    "a failed sync goes unnoticed": "before it is missing",
    "a record does not say how many versions were kept": "was dropped, and is there again",
    "what is chosen is not journaled after a rotation": "has forgotten that .* is chosen",
    "keys are not flushed": "before it is missing",
}


@pytest.mark.search
@pytest.mark.parametrize("name", BREAKS)
def test_a_broken_rule_is_found(name: str) -> None:
    seeds, errors = 100 + HISTORIES, (Wrong, StoreDamaged)
    find_error(BREAKS[name], lambda seed: History(seed).run(), seeds, errors, VIOLATIONS[name])
