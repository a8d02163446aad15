"""The simulation finds nothing wrong with the gateways, unless one of their rules is broken."""

from __future__ import annotations

import re

import pytest

from tests.checkers.chaos.broken_gateway import BREAKS
from tests.checkers.conftest import Search

from .run import simulate

pytestmark = pytest.mark.slow

MAX_SEEDS = 60
"""Within how many seeds each break is found."""

FAULTS = "stop", "one way"
"""With more kinds, the clients get too little done."""


@pytest.mark.parametrize("work", ["gateways", "gateways+changes"])
def test_a_seed(work: str) -> None:
    report = simulate(1, 4.0, work=work)
    assert not report.violations
    assert all(report.outcomes[step] for step in ("hold", "add", "list", "change", "poll"))


@pytest.mark.parametrize("name", BREAKS)
def test_what_is_broken_is_found(
    name: str, search: Search, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find(seed: int) -> list[str]:
        violations = simulate(seed, 5.0, FAULTS, work="gateways").violations
        assert not re.search("(Type|Attribute|Value)Error", str(violations)), "it is out of date"
        return [each for each in violations if wrong in each]

    owner, attribute, broken, wrong = BREAKS[name]
    monkeypatch.setattr(owner, attribute, broken)
    search(MAX_SEEDS, find)
