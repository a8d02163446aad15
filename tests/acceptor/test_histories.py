"""Rule R1 for the whole acceptor: nothing that it has told is ever lost or changed.

Each rule that this rests on is also broken on purpose, and then some history must go wrong.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from unittest.mock import patch

import pytest

from paxoskv.acceptor._answers import Answer, Answers
from paxoskv.acceptor.host import Host
from paxoskv.errors import ProtocolError, StoreDamaged
from paxoskv.storage.keys import Keys
from tests.storage import disks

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


def test_r1_nothing_that_was_told_is_ever_lost_or_changed() -> None:
    events = run(HISTORIES)
    assert min(events[each] for each in ("kills", "failures", "flush")) > HISTORIES


# --- Breaks -------------------------------------------------------------------------------


async def _wait_only_for_nobody(self: Host, client: bytes = b"") -> None:
    if not client:
        await durable(self)


def _lose_the_rest_of_a_bad_frame(self: Answers, sender: bytes, payload: bytes) -> Answer:
    before = len(self.record)
    try:
        return to(self, sender, payload)
    except ProtocolError:
        del self.record[before:]
        raise


def _sync_and_hope(self: disks.File) -> None:
    with suppress(OSError):
        sync(self)


def _forget_how_many_were_kept(self: Answers) -> bytes:
    now, self._acceptor.keep = self._acceptor.keep, 99
    body = take_record(self)
    self._acceptor.keep = now
    return body


def _leave_out_the_first(self: Keys) -> None:
    turn(self)
    next(self._unsaved, None)


to, take_record, turn = Answers.to, Answers.take_record, Keys.begin_checkpoint
sync, durable = disks.File.sync, Host.durable

BREAKS: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "the word comes before the disk": lambda: patch.object(Host, "durable", _wait_only_for_nobody),
    "a failed sync goes unnoticed": lambda: patch.object(disks.File, "sync", _sync_and_hope),
    "a frame with a bad request is not recorded": lambda: patch.object(
        Answers, "to", _lose_the_rest_of_a_bad_frame
    ),
    "a record does not say how many versions were kept": lambda: patch.object(
        Answers, "take_record", _forget_how_many_were_kept
    ),
    "what is chosen is not named after a turn": lambda: patch.object(
        Answers, "turn", lambda self: setattr(self, "unsaved", 0)
    ),
    "a changed key is not saved": lambda: patch.object(
        Keys, "begin_checkpoint", _leave_out_the_first
    ),
    "keys are not flushed": lambda: patch.object(disks.Rows, "flush", lambda self: None),
}


@pytest.mark.parametrize("name", BREAKS)
def test_a_broken_rule_is_found(name: str) -> None:
    with BREAKS[name](), pytest.raises((Wrong, StoreDamaged)):
        run(100 + HISTORIES)
