"""With clients that mostly delete, scan and compact, the simulation finds what is broken there."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import pytest

from paxoskv.members import compaction
from paxoskv.members._copier import commit_frames
from paxoskv.paxos.messages import Commit, Copy, Request
from paxoskv.paxos.scanner import Scanner

from . import clients
from .run import simulate

MAX_SEEDS = 150
"""Within how many seeds each break is found."""

FAULTS = "partition", "one way", "lost connections", "kill"


@pytest.fixture(autouse=True)
def _job_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients, "CALLS", {"put": 3, "delete": 3, "scan": 4, "compact": 1})


def _trust_omissions(*_: object) -> bool:
    """Take a key that a page leaves out for one that its acceptor has never seen."""
    return True


def _drop_without_commits(floors: Iterable[tuple[str, Copy]]) -> Iterator[list[Request]]:
    for requests in commit_frames(floors):
        yield [each for each in requests if not isinstance(each, Commit)]


@pytest.mark.parametrize("work", ["calls", "calls+changes"])
def test_nothing_is_wrong(work: str) -> None:
    assert not simulate(7, 3.0, work=work).violations


@pytest.mark.parametrize(
    ("owner", "name", "broken", "first_seed"),
    [
        (Scanner, "_is_complete", _trust_omissions, 16),
        (compaction, "commit_frames", _drop_without_commits, 12),
    ],
)
def test_what_is_broken_is_found(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, broken: object, first_seed: int
) -> None:
    """The first seed only saves time. If this gets slow, ``-rP`` shows a better one."""
    monkeypatch.setattr(owner, name, broken)
    for seed in dict.fromkeys([first_seed, *range(MAX_SEEDS)]):
        if violations := simulate(seed, 3.0, FAULTS, brief=True).violations:
            print(f"found with seed {seed}: {violations[0]}")
            assert "Error" not in violations[0], "the break is out of date"
            return
    pytest.fail(f"not found within {MAX_SEEDS} seeds")
