"""Backups hold what they promise while things fail, and the simulation notices if they do not."""

from __future__ import annotations

import pytest

from paxoskv.member.backup.online import _SnapshotAttempt
from tests.checkers.conftest import Search

from .run import simulate
from .seams import replaced

SEEDS = range(2, 50)


@pytest.mark.heavy
def test_backups_are_made_while_things_fail() -> None:
    for seed in SEEDS:
        report = simulate(seed, 4.0, work="calls+backups", brief=True)
        assert not report.violations
        if report.outcomes["backup (snapshot)"]:
            return
    pytest.fail("no backup was a snapshot")


@pytest.mark.slow
def test_a_backup_that_overlooks_votes_is_caught(search: Search) -> None:
    async def skip(self: _SnapshotAttempt, keys: list[str]) -> None:
        pass

    def find(seed: int) -> list[str]:
        with replaced(_SnapshotAttempt, "_copy_keys", skip):
            violations = simulate(seed, 4.0, work="calls+backups", brief=True).violations
        return [each for each in violations if "chosen before it began" in each]

    search(SEEDS.stop, find)
