"""Limited clients stay linearizable, and the simulation and the spec notice if they do not."""

from __future__ import annotations

import re

import pytest

from paxoskv.limits import FIRST_ERA_BALLOTS
from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.ballots import MAX_STEP, Ballots
from tests.checkers.conftest import Search
from tests.paxos.breaks import BREAKS, Break

from .observer import NOT_IN_SPEC
from .run import simulate

pytestmark = pytest.mark.slow

MAX_SEEDS = 150


def test_members_settle_for_readers_while_things_fail() -> None:
    for seed in range(MAX_SEEDS):
        report = simulate(seed, 3.0, ["kill"], "calls+backups+applications+rights", brief=True)
        assert not report.violations
        if report.steps["settle"]:
            return
    pytest.fail("no member has answered Settled")


def _without_phase_1(_):
    async def settle(host, instance):
        return True

    return settle


def _too_far(right):
    def draw(self, instance, seen):
        beyond = seen._replace(n=seen.n + FIRST_ERA_BALLOTS)
        return right(self, instance, beyond if seen.n > MAX_STEP else seen)

    return draw


BUGS = {
    "a member settles without phase 1": (Break(Host, "settle", _without_phase_1), NOT_IN_SPEC),
    "a report settles a read": (BREAKS["r6 a member without a vote settles a read"], ""),
    "a leap leaves its era": (Break(Ballots, "draw", _too_far), "closed the connection"),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, search: Search, monkeypatch: pytest.MonkeyPatch) -> None:
    def find(seed: int) -> list[str]:
        violations = simulate(seed, 3.0, ["kill"], "calls+rights", brief=True).violations
        assert not re.search("(Type|Attribute|Value)Error", str(violations)), "it is out of date"
        return [each for each in violations if each.startswith(beginning)]

    bug, beginning = BUGS[name]
    bug.apply(monkeypatch)
    search(MAX_SEEDS, find)
