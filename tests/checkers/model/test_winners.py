"""The model finds each bug in the table of winners, and in what writers make of it."""

from __future__ import annotations

from typing import Final

import pytest

from tests.tiers import sample

from . import clients
from .breaks import BREAKS
from .configs import LARGE, SMALL
from .explore import explore

REMEMBERED: Final = "a fast put whose winner is remembered"
FORGOTTEN: Final = "an early exclusive set, and winners that are forgotten"

UNSAFE: Final = {
    "r8 an entry comes from a vote": (REMEMBERED, "remembers a false winner"),
    "r11 a missing entry rules a proposal out": (FORGOTTEN, "and it w"),
    "r11 the win of a rival is taken for ones own": (REMEMBERED, "returned what is not chosen"),
    "r7 a put always believes its own win": (
        "a fast put below a later version, five acceptors",
        "a put returned 1, and 2 was chosen before",
    ),
}
"""For each bug that gives a wrong answer, a system that finds it, and what goes wrong there."""

UNKNOWING: Final = (
    "r11 the winner is ignored",
    "r11 a put believes its own win only with the tops of a quorum",
)
"""The bugs that only leave an outcome unknown."""


def test_every_break_is_tried() -> None:
    assert {*UNSAFE, *UNKNOWING} == BREAKS.keys()


@pytest.mark.heavy
def test_r11_a_write_is_told_of_its_own_win_and_of_a_rivals() -> None:
    found = explore(SMALL[REMEMBERED])
    assert found.violation is None
    assert found.named == {"own", "rival"}


@pytest.mark.heavy
@pytest.mark.parametrize("name", sample(UNSAFE, [*UNSAFE][:3], rest="release"))
def test_a_wrong_answer_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    BREAKS[name].apply(monkeypatch)
    monkeypatch.setattr(clients, "check_told", lambda *_: None)  # it would object sooner
    system, wrong = UNSAFE[name]
    assert wrong in str(explore({**SMALL, **LARGE}[system]).violation)


@pytest.mark.release
@pytest.mark.parametrize("name", UNKNOWING)
def test_a_needlessly_unknown_outcome_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    BREAKS[name].apply(monkeypatch)
    assert "does not know its outcome" in str(explore(SMALL[REMEMBERED]).violation)
