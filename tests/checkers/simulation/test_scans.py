"""With clients that mostly delete, scan and compact, the simulation finds what is broken there."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import pytest

from paxoskv.client.admin import compaction
from paxoskv.client.admin._copier import commit_frames
from paxoskv.paxos import scanner
from paxoskv.paxos.acceptor import Register
from paxoskv.paxos.keyspace import Key, Scanned
from paxoskv.paxos.messages import ColumnPage, Commit, Copy, Page, Request
from paxoskv.paxos.scanner import Comparison, Scanner, compare
from tests.checkers.conftest import Search

from . import clients
from .run import simulate

MAX_SEEDS = 400
"""Within how many seeds each break is found."""

FAULTS = "partition", "one way", "lost connections", "kill"

CALLS = {"put": 3, "delete": 3, "scan": 4}


@pytest.fixture(autouse=True)
def _job_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients, "CALLS", CALLS | {"compact": 1})


def _trust_omissions(*_: object) -> bool:
    """Take a key that a page leaves out for one that its acceptor has never seen."""
    return True


def _take_votes_for_chosen(key: Key, name: str) -> Scanned:
    """Put a key into the columns of a page although its top has only a vote."""
    kept = key.registers.get(key.top)
    if kept is None or isinstance(kept, Register):
        return name, key
    return name, key.top, kept[0], kept[1], kept[2]


def _overlook_undecided_keys(pages: Mapping[bytes, Page | ColumnPage]) -> Comparison:
    """Compare only the columns of the pages."""
    return compare(
        {
            acceptor: page._replace(undecided=()) if isinstance(page, ColumnPage) else page
            for acceptor, page in pages.items()
        }
    )


def _drop_without_commits(floors: Iterable[tuple[str, Copy]]) -> Iterator[list[Request]]:
    for requests in commit_frames(floors):
        yield [each for each in requests if not isinstance(each, Commit)]


@pytest.mark.slow
@pytest.mark.parametrize("work", ["calls", "calls+changes"])
def test_nothing_is_wrong(work: str) -> None:
    assert not simulate(7, 3.0, work=work).violations


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "broken", "compactions"),
    [
        (Scanner, "_is_complete", _trust_omissions, 0),  # they would spread the tombstones
        (Key, "scanned", _take_votes_for_chosen, 0),
        (scanner, "compare", _overlook_undecided_keys, 0),
        (compaction, "commit_frames", _drop_without_commits, 1),
    ],
)
def test_what_is_broken_is_found(
    monkeypatch: pytest.MonkeyPatch,
    search: Search,
    owner: object,
    name: str,
    broken: object,
    compactions: int,
) -> None:
    def find(seed: int) -> list[str]:
        first = simulate(seed, 3.0, FAULTS, brief=True).violations[:1]
        assert "Error" not in str(first), "the break is out of date"
        return first

    monkeypatch.setitem(clients.CALLS, "compact", compactions)
    monkeypatch.setattr(owner, name, broken)
    search(MAX_SEEDS, find)
