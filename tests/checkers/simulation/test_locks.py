"""The simulation finds nothing wrong with locks and expiry, but finds what is broken on purpose."""

from __future__ import annotations

import pytest
import trio

from paxoskv.member.jobs.catchup import CatchUp
from tests.checkers.conftest import Search
from tests.locks.breaks import BREAKS, SIMULATED

from . import holders
from .run import simulate

MAX_SEEDS = 60
"""Within how many seeds each break is found."""


@pytest.mark.slow
def test_some_seeds() -> None:
    reports = [simulate(seed, work="locks") for seed in range(5)]
    assert not [each for report in reports for each in report.violations]
    assert sum(report.outcomes["held"] for report in reports) > 10


@pytest.mark.slow
def test_many_handoffs_while_processes_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holders, "SCENES", holders.SHORT_BLOCKS[:1])
    handoffs = 0
    for seed in range(6, MAX_SEEDS):  # the first seeds have slow networks, and few handoffs
        report = simulate(seed, 3.0, ["stop"], "locks")
        assert not report.violations
        handoffs += report.outcomes["handed off"]
        if handoffs > 30:
            return
    pytest.fail(f"only {handoffs} handoffs")


@pytest.mark.slow
def test_the_same_seed_is_the_same_run() -> None:
    assert len({simulate(1, 3.0, work="locks").trace.digest() for _ in range(2)}) == 1


async def _learn_nothing(self: CatchUp) -> None:
    await trio.lowlevel.checkpoint()


@pytest.mark.slow
@pytest.mark.parametrize("name", SIMULATED)
def test_what_is_broken_is_found(
    name: str, monkeypatch: pytest.MonkeyPatch, search: Search
) -> None:
    def find(seed: int) -> list[str]:
        violations = simulate(seed, 5.0, faults, "locks").findings
        return [each for each in violations if each.startswith(wrong)]

    faults, wrong = SIMULATED[name]
    BREAKS[name].apply(monkeypatch)
    if "not settled" in name:  # catch-up would settle these votes too, and hide the bug
        monkeypatch.setattr(CatchUp, "learn_all", _learn_nothing)
    search(MAX_SEEDS, find)
