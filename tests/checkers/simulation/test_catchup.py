"""In the simulation, a member that was away learns everything, and planted bugs are found."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from paxoskv.acceptor._log_server import LogServer
from paxoskv.client._unanimity import Unanimity
from paxoskv.storage.changelog import ChangeLog

from .run import simulate

MAX_SEEDS = 60
"""Within how many seeds each bug is found."""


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


@pytest.mark.parametrize(
    ("owner", "name", "bug", "first_seed"),
    [
        (LogServer, "_list", a_trimmed_log_is_not_noticed, 6),
        (ChangeLog, "write", slow_votes_are_not_logged, 2),
        (Unanimity, "track", a_fast_quorum_is_reported_as_unanimous, 1),
    ],
)
def test_a_planted_bug_is_found(
    owner: type,
    name: str,
    bug: Callable[[Any], Any],
    first_seed: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """``first_seed`` only saves time. If the test gets slow, ``-rP`` shows a better one."""
    monkeypatch.setattr(owner, name, bug(getattr(owner, name)))
    for seed in dict.fromkeys([first_seed, *range(MAX_SEEDS)]):
        violations = simulate(seed, 5.0, (), "absences").violations
        if re.search("has not heard|reported as unanimous", str(violations)):
            print(f"found with seed {seed}")
            return
    pytest.fail(f"not found within {MAX_SEEDS} seeds")
