"""The model finds each bug in exclusive sets, and needs the exception that their rule has."""

from __future__ import annotations

from typing import Final

import pytest

from tests.paxos import setting
from tests.tiers import sample

from .configs import SMALL
from .explore import explore
from .set_breaks import BREAKS

SETTLED: Final = "a set that is settled below a gap"
TWICE: Final = "a set that is repeated twice, one acceptor"
LONE: Final = "a put beside a lone append above a gap, two acceptors"

FREELY: Final = "is proposed freely below"
LOST: Final = "told that it has lost, and it won"
DENIED: Final = "said that nothing was written, and it was"

WHERE: Final = {
    "r11 an inquirer proposes its own value": (SETTLED, FREELY),
    "r11 a settle ignores its look up": ("a put that is settled below a gap", FREELY),
    "r11 a set in doubt makes no inquiry": (
        "an exclusive set whose version is dropped, two acceptors",
        "is said to be skipped, and is not",
    ),
    "r11 a win is inherited twice": (TWICE, "two calls are told of one win"),
    "r11 a repeat inherits nothing": (TWICE, LOST),
    "r11 a repeat inherits the win of a rival": (
        "a set that is repeated and settled, one acceptor",
        "took the value of another",
    ),
    "r11 a cancelled set is forgotten": (TWICE, LOST),
    "r11 the error of a repeat overlooks the first attempt": (TWICE, DENIED),
    "r11 a win that nobody has heard is forgotten": (
        "a set whose win is not heard, one acceptor",
        LOST,
    ),
    "r11 a forgotten winner counts as a rival": (
        "a set that is repeated, and winners that are forgotten",
        "R11",
    ),
    "r7 a version is admitted without a look up": (SETTLED, FREELY),
    "r7 a look up admits nothing": (LONE, "a call never ends"),
    "r7 an abandoned proposal stays ruled out when it is sent again": (LONE, DENIED),
    "r13 6 an abandoned proposal goes on with the state of an earlier epoch": (
        "AB to A: a set beside a lone append above a gap",
        "there is no ballot",
    ),
    "r13 6 an abandoned proposal stays ruled out in a later epoch": (
        "AB to A: a put beside a lone append above a gap",
        DENIED,
    ),
}
"""For each bug, a system that finds it, and what goes wrong there."""


def test_every_break_is_tried() -> None:
    assert WHERE.keys() == BREAKS.keys()


@pytest.mark.heavy
@pytest.mark.parametrize("name", WHERE)
def test_a_planted_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    BREAKS[name].apply(monkeypatch)
    system, wrong = WHERE[name]
    assert wrong in str(explore(SMALL[system]).violation)


BELOW_A_GAP: Final = ["a set for the pair below a gap", "a set below a gap, five acceptors"]


@pytest.mark.heavy
@pytest.mark.parametrize("name", sample(BELOW_A_GAP, BELOW_A_GAP[:1], rest="release"))
def test_r7_a_set_can_win_below_a_gap_here(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(setting, "may_win_below", lambda *_: False)
    assert "a set has won 1, and 2 was chosen before" in str(explore(SMALL[name]).violation)
