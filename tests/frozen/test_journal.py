"""A replay of each frozen journal gives the member all that it had before its crash."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import pytest

from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.requests import PHASES, SETTLE
from paxoskv.wire.messages import REQUESTS

from .journal import FILE, IDENTITY, Crashed, covered, is_refused, journals, state_of

LINES, DIGEST = 96, "4cbfc497ef2fc07ab78370e8b6dcdf5ac95daf3d8f76c728904a0f9ef3409662"
"""The number of frozen lines, and their SHA-256. Update both only after you have appended some."""


@pytest.mark.parametrize("journal", journals(), ids=lambda journal: journal["about"])
async def test_r1_a_replay_loses_nothing(journal: Any) -> None:
    state = state_of(Host(IDENTITY, Crashed(map(bytes.fromhex, journal["records"]))))
    assert "vote 0" in state["registers"], "the replay has skipped an Accept"
    assert state == journal["state"]


async def test_every_request_is_frozen_at_every_length() -> None:
    forms = set()
    for kind, row in REQUESTS.items():
        required = sum(not item.is_trailing for item in row.record.items)
        forms |= {(kind, 1 + count, False) for count in range(required, len(row.record.items) + 1)}
        forms.add((kind, 1 + required, kind in PHASES))
    # A connection turns a Settle into a Read, and one of the journals has the result.
    assert is_refused([(SETTLE, "foo", 0)])
    assert not forms - covered() - {(SETTLE, 3, False)}, (
        "give each of these kinds and lengths an example in tests/wire/examples.py, and run "
        "`python -m tests.frozen.journal`"
    )


def test_lines_are_only_appended() -> None:
    lines = [line.encode() for line in FILE.read_text().splitlines()]
    assert sha256(b"\n".join(lines[:LINES])).hexdigest() == DIGEST, "a frozen line has changed"
    digest = sha256(b"\n".join(lines)).hexdigest()
    assert len(lines) == LINES, f"lines were appended: set LINES, DIGEST = {len(lines)}, {digest!r}"
