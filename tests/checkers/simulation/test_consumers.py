"""The watches with ``every=True`` reach their rare cases, and seldom get by with an error."""

from __future__ import annotations

from collections import Counter

import pytest

from .bugs.every import PURGES
from .conftest import Reach
from .consumers import CONSUMERS, DELIVERED, FORGOTTEN, MISSED, RECALLED, RESUMED, UNBROKEN
from .run import simulate

WORKS = "calls+every", "bank+every", "calls+changes+purges+every"


@pytest.mark.slow
def test_runs_recall_versions_resume_and_report_losses(reach: Reach) -> None:
    wanted = {RECALLED: 50, RESUMED: 10, MISSED: 1, FORGOTTEN: 1}
    reach(40, lambda seed: simulate(seed, 3.0, work="calls+purges+every"), wanted)


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.parametrize("seed", range(12))
def test_consumers_that_are_often_down_beside_many_purges(seed: int) -> None:
    assert not PURGES.violations(seed)


@pytest.mark.slow
@pytest.mark.release
def test_most_consumers_get_each_change() -> None:
    """A watch that always raised ``Compacted`` would pass all other checks."""
    total: Counter[str] = Counter()
    for seed in range(12):
        report = simulate(seed, 3.0, work=WORKS[seed % len(WORKS)])
        assert not report.violations, f"seed {seed}"
        total += report.outcomes
    assert total[UNBROKEN] > total[CONSUMERS] / 2, total
    assert total[DELIVERED] > 5 * (total[MISSED] + total[FORGOTTEN]), total
    assert total[RECALLED], total
