"""In the simulation, a member that was away learns everything, and planted bugs are found."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from paxoskv.client.rounds._unanimity import Unanimity
from paxoskv.member.acceptor._log_server import LogServer
from paxoskv.member.storage.changelog import ChangeLog
from tests.checkers.conftest import Search

from .run import simulate

MAX_SEEDS = 60
"""Within how many seeds each bug is found."""


@pytest.mark.slow
def test_members_that_were_away_learn_everything() -> None:
    seen: Counter[str] = Counter()
    for seed in range(MAX_SEEDS):
        report = simulate(seed, 5.0, work="absences+changes" if seed % 2 else "absences")
        assert not report.violations
        seen += report.outcomes
        if seen.keys() >= {"crash in catch-up", "trimmed log", "new epoch"}:
            return
    pytest.fail(f"the runs covered only {seen}")


def a_trimmed_log_is_not_noticed(right: Any) -> Any:
    return lambda self, reader, after: (b"", None)


def slow_votes_are_not_logged(right: Any) -> Any:
    def broken(self: ChangeLog, *args: Any) -> None:
        self.slow_votes.clear()
        right(self, *args)

    return broken


def a_fast_quorum_is_reported_as_unanimous(right: Any) -> Any:
    def broken(self: Unanimity, round_: Any, fan_out: Any) -> None:
        links = {each: fan_out.links[each] for each in round_.responded}
        right(self, round_, SimpleNamespace(links=links, outstanding={}))

    return broken


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (LogServer, "_list", a_trimmed_log_is_not_noticed),
        (ChangeLog, "write", slow_votes_are_not_logged),
        (Unanimity, "track", a_fast_quorum_is_reported_as_unanimous),
    ],
)
def test_a_planted_bug_is_found(
    owner: type,
    name: str,
    bug: Callable[[Any], Any],
    monkeypatch: pytest.MonkeyPatch,
    search: Search,
) -> None:
    def find(seed: int) -> object:
        violations = simulate(seed, 5.0, (), "absences").violations
        return re.search("has not learned|reported as unanimous", str(violations))

    monkeypatch.setattr(owner, name, bug(getattr(owner, name)))
    search(MAX_SEEDS, find)
