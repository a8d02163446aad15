"""The check of transactions accepts a right history, and names what is wrong with others."""

from __future__ import annotations

import pytest

from .history import Event
from .transactions import DIRTY, FIRST, HALF, LOST, NO_ORDER, TORN, UNWANTED, check_transactions

NEW = {"a": FIRST, "b": FIRST}


def call(
    name: str, reads: dict[str, str], writes: str = "", *, is_done: bool | None = True, at: int = 0
) -> list[Event]:
    """Return the events of a call that takes one second, unless its outcome is unknown."""
    events = [
        {"event": "began", "call": name, "at": at},
        {"event": "ran", "call": name, "run": name, "reads": reads, "writes": [*writes]},
        {"event": "ended", "call": name, "at": at + 1, "is_done": is_done},
    ]
    return events[:2] if is_done is None else events


def get_many(reads: dict[str, str], at: int = 0) -> list[Event]:
    began, ran, ended = call("G", reads, at=at)
    return [began, ran | {"event": "gathered"}, ended]


def fenced(token: int, *, lost_at: int) -> list[Event]:
    """Return that "T" has a token, and that all holders below 5 were gone at some time."""
    loss = {"event": "fenced off", "call": "L", "token": 5, "at": lost_at}
    return [{"event": "fenced", "call": "T", "token": token}, loss]


BOTH, UNKNOWN = call("T", NEW, "ab"), call("T", NEW, "ab", is_done=None)
REFUSED = call("T", NEW, "ab", is_done=False)
AGAIN = {**BOTH[1], "run": "U", "reads": {"a": "T", "b": "T"}}
APART = call("T", {"a": FIRST}, "a") + call("U", {"a": "T", "b": FIRST}, "b")

HISTORIES = {
    "a concurrent read": (BOTH + call("R", NEW), "TT", None),
    "an unknown write takes effect late": (UNKNOWN + call("R", NEW, at=5), "TT", None),
    "an unknown write takes no effect": (UNKNOWN, ("", ""), None),
    "half": (UNKNOWN, ("T", ""), HALF),
    "overwritten unseen": (BOTH + call("U", NEW, "ab"), "UU", LOST),
    "refused, but written": (REFUSED, "TT", UNWANTED),
    "written twice": ([*BOTH, AGAIN], "UU", UNWANTED),
    "a dirty read": (REFUSED + call("R", {"a": "T"}), ("", ""), DIRTY),
    "a stale read": (BOTH + call("R", {"a": FIRST}, at=5), "TT", NO_ORDER),
    "a torn snapshot": (BOTH + call("R", {"a": "T", "b": FIRST}), "TT", NO_ORDER),
    "write skew": (call("T", NEW, "a") + call("U", NEW, "b"), "TU", NO_ORDER),
    "get_many is no snapshot": (APART + get_many({"a": FIRST, "b": "U"}), "TU", None),
    "get_many is torn": (BOTH + get_many({"a": "T", "b": FIRST}), "TT", TORN),
    "get_many is stale": (BOTH + get_many(NEW, at=5), "TT", NO_ORDER),
    "get_many is dirty": (REFUSED + get_many({"a": "T", "b": "T"}), ("", ""), DIRTY),
    "a holder writes": (BOTH + fenced(5, lost_at=-1), "TT", None),
    "a lock is lost during a write": (BOTH + fenced(4, lost_at=0), "TT", None),
    "a stale holder writes": (BOTH + fenced(4, lost_at=-1), "TT", NO_ORDER),
}
"""The events, the last writers of "a" and "b", and what is wrong."""


@pytest.mark.parametrize("name", HISTORIES)
def test_r14_a_history_gets_its_verdict(name: str) -> None:
    events, last, wrong = HISTORIES[name]
    problems = check_transactions(events, dict(zip("ab", last, strict=True)))
    assert [each.partition(":")[0] for each in problems][:1] == ([wrong] if wrong else [])
