"""The simulation finds each planted bug, and the driver accepts nothing else for it."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from tests.checkers.conftest import Search
from tests.support.breaks import Break

from .bugs.table import BUGS, find
from .observer import NOT_IN_SPEC
from .run import IDLE

EVERY_SEED = BUGS["a_watch_stays_at_an_acceptor"]
"""A bug that needs no search."""


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, search: Search) -> None:
    find(BUGS[name], search)


def test_each_rule_has_two_bugs_at_least() -> None:
    rules = Counter(name.partition("_")[0] for name in BUGS)
    assert [number for number in range(1, 15) if rules[f"r{number}"] < 2] == []


@pytest.mark.parametrize("vague", [IDLE, "Traceback (most recent call last):\nAssertionError"])
def test_no_row_is_content_with_an_idle_run_or_any_crash(vague: str) -> None:
    assert [name for name, row in BUGS.items() if re.search(row.violation, vague)] == []


def one_seed(_: int, shows) -> int:
    assert shows(0), "not found"
    return 0


@pytest.mark.heavy
def test_the_driver_finds_an_obvious_bug() -> None:
    find(EVERY_SEED, one_seed)


_STALE = Break(*EVERY_SEED.patch[:2], lambda _: lambda: None)

MISTAKES = {
    "not found": EVERY_SEED._replace(violation=NOT_IN_SPEC),
    "out of date": EVERY_SEED._replace(patch=_STALE, violation="Error"),
    "not due to the bug": EVERY_SEED._replace(runs=EVERY_SEED.runs.but(setup=[EVERY_SEED.patch])),
}


@pytest.mark.heavy
@pytest.mark.parametrize("complaint", MISTAKES)
def test_the_driver_rejects_a_wrong_row(complaint: str) -> None:
    with pytest.raises(AssertionError, match=complaint):
        find(MISTAKES[complaint], one_seed)
