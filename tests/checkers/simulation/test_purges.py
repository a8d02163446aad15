"""Purges do no harm while things fail, and the simulation notices if they lack a safeguard."""

from __future__ import annotations

import pytest

from tests.checkers.conftest import Search
from tests.support.purge_bugs import planted

from . import operators
from .observer import NOT_IN_SPEC, Observer
from .run import simulate

pytestmark = pytest.mark.slow

FIRST_SEED, MAX_SEEDS = 2, 150

FOUND_SOON = "version", "hold-writes", "hold-reads", "all", "hand-ranges", "hand-kept"
"""The other planted bugs need rare moments, which the tests of members and storage arrange.
The option ``--bug`` of the simulation plants any of them."""


def run(seed: int, work: str, seconds: float = 8.0):
    return simulate(FIRST_SEED + seed, seconds, [], f"{work}+purges", brief=True)


def test_r9_keys_are_purged_while_things_fail() -> None:
    for seed in range(FIRST_SEED, MAX_SEEDS):
        report = simulate(seed, 4.0, work="calls+changes+backups+applications+rights+purges")
        assert not report.violations
        if report.outcomes["purged"] and report.steps["purge"]:
            return
    pytest.fail("no key was purged")


@pytest.mark.parametrize("bug", FOUND_SOON)
def test_a_missing_safeguard_is_found(
    bug: str, search: Search, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operators, "CHANGES", ["all new"])  # so that all depends on the handover
    work = "calls+changes" if bug.startswith("hand") else "calls"
    with planted(bug):
        search(MAX_SEEDS, lambda seed: run(seed, work).violations[:1])


def test_the_replay_in_the_spec_finds_a_version_that_is_used_again(
    search: Search, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Observer, "violated", lambda *_: None)
    with planted("version"):
        search(MAX_SEEDS, lambda seed: NOT_IN_SPEC in str(run(seed, "calls", 3.0).violations))
