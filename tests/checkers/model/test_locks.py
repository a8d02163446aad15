"""No single fault breaks a rule of locks, and rules broken on purpose are found."""

from __future__ import annotations

from typing import Final

import pytest

from tests.checkers.simulation.bugs.table import BUGS
from tests.locks.breaks import BREAKS
from tests.tiers import sample

from .locks import SCENES, explore_locks

LONG: Final = "a lock that is held for long"
THREE: Final = "a lock, a waiter, and one who gives up"
IMPATIENT: Final = "a lock, and one who is cancelled"
HANDOFF: Final = "a lock that is handed off"
LONGER: Final = "a lock, and a waiter with a longer ttl"
GONE: Final = "gone while it is relied on"

FOUND: Final = {
    "too little is left for clocks that differ": (LONG, "two holders"),
    "the time counts from the answer": (LONG, "a token does not grow"),
    "a keep compares lease bytes": ("a kept value", "it fails without a fault"),
    "a block goes on while its renewal waits": (LONG, "two holders"),
    "nothing is renewed in time": (LONG, "it fails without a fault"),
    "acceptors overlook new lease bytes": (LONG, "two holders"),
    "acceptors count from the time of the writer": (LONG, "two holders"),
    "a tombstone takes any later version": (LONG, "two holders"),
    "who is first has the lock without a write": (THREE, GONE),
    "a holder does not look who is first": (THREE, "two holders"),
    "who joins or gives up makes new lease bytes": (LONG, "two holders"),
    "who joins copies the lease bytes but not the ttl": (LONG, "two holders"),
    "who comes last is served next": (THREE, "somebody jumps the queue"),
    "an offer counts from the handoff": (HANDOFF, GONE),
    "an offer counts though it was not installed": (LONGER, GONE),
    "an offer is installed while the holder stays": (LONG, "two holders"),
    "a release is taken for a theft": (LONG, "a false alarm"),
    "a write of unknown outcome is forgotten": (IMPATIENT, "left behind"),
    "closing frees what blocks still hold": ("a lock, and clients that close", "two holders"),
    "nothing is restored": ("a kept value that is restored", "it is not restored"),
    "a block frees nothing": (LONG, "not free at once"),
    "the token is always the same": (LONG, "a token does not grow"),
}
"""For each break, a scene that finds it, and what is wrong there."""


@pytest.mark.heavy
@pytest.mark.parametrize("name", sample(SCENES, ["a kept value", IMPATIENT]))
def test_every_history_with_one_fault_keeps_the_rules(name: str) -> None:
    count, violation = explore_locks(SCENES[name], most=1)
    assert violation is None
    assert count > 30


def test_every_break_is_tried() -> None:
    simulated = {name for name in BREAKS if name.replace(" ", "_") in BUGS}
    assert FOUND.keys() | simulated == BREAKS.keys()


@pytest.mark.release
@pytest.mark.parametrize("name", FOUND)
def test_what_is_broken_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scene, wrong = FOUND[name]
    BREAKS[name].apply(monkeypatch)
    _, violation = explore_locks(SCENES[scene], most=2)
    assert wrong in (violation or "")
