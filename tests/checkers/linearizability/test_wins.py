"""The linear checker on exclusive sets, their repeats and their settles."""

from __future__ import annotations

from typing import Any

import pytest

from .history import Entry, Operation, Outcome
from .versions import check

OK, NONE, TAKEN, UNKNOWN = Outcome.OK, Outcome.NONE, Outcome.TAKEN, Outcome.UNKNOWN
WON, LATER = Entry("k", 0, 1), Entry("k", 1, 2)

Call = dict[str, Any]


def attempt(outcome: Outcome, **fields: Any) -> Call:
    """Return an exclusive set of the entry ``WON``."""
    entries = [LATER if outcome is Outcome.COMPACTED else WON]
    call = {"call": "set", "ver": 0, "val": 1, "exclusive": True}
    return call | {"outcome": outcome, "entries": entries} | fields


def settle(outcome: Outcome, of: int = 0, **fields: Any) -> Call:
    entries = [WON] * (outcome is OK)
    return {"call": "settle", "ver": 0, "of": of, "outcome": outcome, "entries": entries} | fields


READ = {"call": "get", "ver": 0, "outcome": OK, "entries": [WON]}
PUT = {"call": "put", "val": 2, "outcome": OK, "entries": [LATER]}
JUMP = attempt(OK, ver=1, val=2, entries=[LATER])

GOOD = {
    "an equal value is taken": [attempt(OK), attempt(TAKEN)],
    "an equal value suits a plain set": [attempt(OK), attempt(OK, exclusive=False)],
    "one repeat inherits": [attempt(UNKNOWN), READ, attempt(OK), attempt(TAKEN), settle(NONE)],
    "a settle inherits": [attempt(UNKNOWN), READ, attempt(UNKNOWN), settle(OK, 2), settle(NONE)],
    "an error is settled twice": [attempt(UNKNOWN), settle(OK), settle(OK), attempt(TAKEN)],
    "another client repeats": [attempt(UNKNOWN), attempt(TAKEN, session="other")],
    "another client settles": [attempt(UNKNOWN), attempt(OK), settle(OK, session="other")],
    "a twin loses before the timeout": [attempt(UNKNOWN, ended=9), attempt(TAKEN)],
    "a skipped version is finished": [attempt(UNKNOWN), JUMP, settle(NONE), READ],
}

BAD = {
    "equal values both win": ([attempt(OK), attempt(OK)], "two writers"),
    "two repeats inherit": ([attempt(UNKNOWN), attempt(OK), attempt(OK)], "two writers"),
    "a repeat and a settle win": ([attempt(UNKNOWN), attempt(OK), settle(OK)], "two writers"),
    "another client inherits": ([attempt(UNKNOWN), READ, attempt(OK, session="other")], "not yet"),
    "a set inherits from a plain one": ([attempt(OK, exclusive=False), attempt(OK)], "not yet"),
    "a repeat loses to its attempt": ([attempt(UNKNOWN), attempt(TAKEN)], "has lost"),
    "a settle denies a win": ([attempt(UNKNOWN), READ, settle(NONE)], "has lost"),
    "a dropped win is denied": ([attempt(UNKNOWN), PUT, attempt(Outcome.COMPACTED)], "has lost"),
}


def problems(calls: list[Call]) -> list[str]:
    """Check calls that are made one after the other."""
    return check(
        Operation(**{"client": "c", "id": n, "key": "k", "began": n, "ended": n + 0.5} | call)
        for n, call in enumerate(calls)
    )


@pytest.mark.parametrize("name", GOOD)
def test_a_good_history_is_accepted(name: str) -> None:
    assert problems(GOOD[name]) == []


@pytest.mark.parametrize("name", BAD)
def test_a_bad_history_is_rejected(name: str) -> None:
    calls, problem = BAD[name]
    assert problem in "\n".join(problems(calls))
