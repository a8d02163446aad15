"""While a majority is up, writers learn their outcomes."""

from __future__ import annotations

from functools import cache

import pytest

from tests.checkers.conftest import Search
from tests.tiers import sample

from .conftest import Reach
from .observer import LOST, WON
from .outcomes import REPEATED, SETTLED, UNKNOWN
from .run import Report, simulate
from .tables import EMPTY, FULL, TINY

MAX_SEEDS = 150


@cache
def interrupted(seed: int, table: str) -> Report:
    return simulate(seed, 6.0, work="interruptions", geography=seed % 2 == 1, table=table)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", sample(range(8), [0, 1], rest="release"))
def test_each_interrupted_write_learns_its_outcome(seed: int) -> None:
    report = interrupted(seed, FULL)
    assert not report.violations
    assert report.writes


def test_a_few_runs_reach_each_fault_and_each_outcome(reach: Reach) -> None:
    wanted = dict.fromkeys(("pause", "reset", "forget", WON, LOST, SETTLED, REPEATED), 3)
    reach(30, lambda seed: interrupted(seed, FULL), wanted)


def test_an_outcome_stays_unknown_with_an_empty_table_but_not_with_a_full_one(
    search: Search,
) -> None:
    seed = search(20, lambda seed: interrupted(seed, EMPTY).violations)
    assert all(each.startswith(UNKNOWN) for each in interrupted(seed, EMPTY).violations)
    assert not interrupted(seed, FULL).violations


def test_a_tiny_table_forgets_some_winners(search: Search) -> None:
    def find(seed: int) -> bool:
        tiny = interrupted(seed, TINY)
        assert all(each.startswith(UNKNOWN) for each in tiny.violations)
        knows = tiny.outcomes[WON] + tiny.outcomes[LOST]
        return bool(knows and tiny.violations and not interrupted(seed, FULL).violations)

    search(MAX_SEEDS, find)
