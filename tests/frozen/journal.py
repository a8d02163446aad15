"""The frozen journals in ``journals.jsonl``, and the program that appends to them.

A journal holds frames of the wire protocol. A replay silently skips a request that it cannot read,
with the rest of its frame, and a client puts all kinds of requests into the frames of its Accepts.
So no kind or length of a request may ever become invalid, even if no client sends it any more.

Each line has ``about``; the ``records`` of a new member's journal, in hexadecimal; and the
``state`` that the member had when it answered their frames. After you add a kind or a form:

    python -m tests.frozen.journal

That appends a line for each new one among the examples of the wire tests. Never change a line.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final

import cbor2
import trio

from paxoskv._base.identity import Address, Identity, Member
from paxoskv.errors import ProtocolError
from paxoskv.limits import DEFAULT_KEEP
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.changelog import NEW_LOG
from paxoskv.member.storage.journal import MAX_RECORD_BYTES, Journal
from paxoskv.member.storage.keys import Keys, Memory
from paxoskv.member.storage.records import COUNT, JOURNAL
from paxoskv.paxos.acceptor import BLANK
from paxoskv.paxos.messages import MEMBERS
from paxoskv.paxos.requests import ACCEPT, BALLOT, PHASES
from paxoskv.wire.frames import requests_payload
from tests.member.storage.disks import Disk
from tests.wire.examples import ME, OTHER, REQUESTS

FILE: Final = Path(__file__).with_name("journals.jsonl")

IDENTITY: Final = Identity(
    b"c" * 16,
    OTHER,
    tuple(Member(each * 16, Address(each.decode(), 1)) for each in (b"a", b"b", b"o")),
)

VOTE: Final = ACCEPT, "vote", 0, 0, None, 1, b"v", False
"""The Accept that follows each request."""


class Crashed:
    """The storage of a new member that has journaled these records, and has then crashed."""

    def __init__(self, records: Iterable[bytes] = ()) -> None:
        self._disk = Disk(Random(0), MAX_RECORD_BYTES + 2**16)
        rows = self._disk.open_rows()
        rows.write([(COUNT, cbor2.dumps(0)), (JOURNAL, bytes(8)), NEW_LOG])
        rows.flush()
        journal = self._disk.open_journal(b"seed")
        journal.rotate()
        for record in records:
            journal.add(record)
            journal.sync()

    def open(self) -> tuple[Keys, Journal]:
        return Keys(self._disk.open_rows()), self._disk.open_journal(b"seed")


def journals() -> list[dict[str, Any]]:
    return [json.loads(line) for line in FILE.read_text().splitlines()]


def state_of(host: Host) -> Any:
    """Return all that a member must not forget, in the form of the frozen lines."""
    keys = host.acceptor.keys
    named = [(MEMBERS, keys.get(MEMBERS)), *keys.after("", "")]
    state = {
        "floors": {name: key.floor for name, key in named if key.floor},
        "registers": {
            f"{name} {ver}": key.register(ver)
            for name, key in named
            for ver in range(key.floor, key.reach + 1)
            if key.register(ver) != BLANK
        },
        "epoch": host.membership.epoch.number,
        "ranges": host.ranges.versions,
        "purge": [keys.decided_step, host.frozen],
        "attestations": keys.attestations,
    }
    return json.loads(json.dumps(state, default=bytes.hex))


def form_of(request: Sequence[Any]) -> tuple[int, int, bool]:
    """Return the kind and the length of a request, and whether it has a ballot with a tail."""
    return request[0], len(request), request[0] in PHASES and type(request[BALLOT]) is list


def covered() -> set[tuple[int, int, bool]]:
    """Return the forms that an Accept follows, in their frame if that is allowed."""
    forms = set()
    for journal in journals():
        for record in journal["records"]:
            _, items = cbor2.loads(bytes.fromhex(record))
            frames = [cbor2.loads(payload) for sender, payload in items if sender == ME]
            match [frame[2] for frame in frames if len(frame) == 4]:
                case [[request, vote]] if (*vote,) == VOTE:
                    forms.add(form_of(request))
                case [[request], [vote]] if (*vote,) == VOTE and is_refused([request, VOTE]):
                    forms.add(form_of(request))
    return forms


def is_refused(frame: Sequence[Any]) -> bool:
    """Return whether a member refuses a frame with these requests."""
    try:
        Host(IDENTITY, Memory()).answer(ME, requests_payload(0, frame))
    except ProtocolError:
        return True
    return False


def append(about: str, frames: Sequence[Sequence[Any]]) -> None:
    """Append a journal that has these frames verbatim. Each is a list of requests."""
    host = Host(IDENTITY, Crashed())
    payloads = [requests_payload(number, frame) for number, frame in enumerate(frames)]
    for payload in payloads:
        host.answer(ME, payload)
    record = cbor2.dumps([DEFAULT_KEEP, [[ME, payload] for payload in payloads]])
    line = {"about": about, "records": [record.hex()], "state": state_of(host)}
    with FILE.open("a") as file:
        print(json.dumps(line, separators=(",", ":")), file=file)


async def main() -> None:
    for message, data in REQUESTS:
        request = cbor2.loads(bytes.fromhex(data))
        _, length, has_tail = form = form_of(request)
        if form not in covered() and not is_refused([request]):
            about = f"{type(message).__name__} of {length} items{', with a tail' * has_tail}"
            append(about, [[request], [VOTE]] if is_refused([request, VOTE]) else [[request, VOTE]])
            print("appended:", about)


if __name__ == "__main__":
    trio.run(main)
