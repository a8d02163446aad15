"""In the simulation, old copies are refused and nothing else is; and planted bugs are found."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from paxoskv.member.acceptor._group_commit import GroupCommit
from paxoskv.member.acceptor._records import RecordBuffer
from paxoskv.member.acceptor._recovery import LoadedState
from paxoskv.member.acceptor.witness import WITNESS, Gate, Witness
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.history import History, Point
from paxoskv.wire.messages import Attest, Attested
from tests.checkers.conftest import Search

from .copies import OLD_COPIES
from .run import simulate

pytestmark = pytest.mark.slow

MAX_SEEDS = 100
"""Within how many seeds each bug is found."""

FALSE_ALARM, MISSED = "is refused, but has forgotten nothing", "is not refused"


def test_r10_old_copies_are_refused_and_nothing_else_is() -> None:
    wanted = {*OLD_COPIES, "all rolled back", "early evidence", "late evidence", "late first start"}
    seen: Counter[str] = Counter()
    for seed in range(MAX_SEEDS):
        report = simulate(seed, 4.0, work="copies+changes" if seed % 2 else "copies")
        assert not report.violations
        seen += report.outcomes
        if seen.keys() >= wanted:
            return
    pytest.fail(f"the runs covered only {seen}")


def a_record_is_attested_before_its_sync(right: Any) -> Any:
    async def broken(self: GroupCommit) -> None:
        self._history.synced = self._journal.number + 1
        await right(self)

    return broken


def a_start_is_attested_before_it_is_on_disk(right: Any) -> Any:
    def broken(self: Checkpoint) -> None:
        history = self._keys.history
        if history and self._keys.checkpoints == 1:
            (self._keys.history,) = self._rows.get([b"history"])
        right(self)
        self._keys.history = history

    return broken


def there_is_no_checksum(right: Any) -> Any:
    return lambda self, data: bytes(16)


def a_start_that_is_no_longer_kept_is_lacking(right: Any) -> Any:
    return lambda self, point: point.start >= self._starts[0].start and right(self, point)


def a_starting_member_attests(right: Any) -> Any:
    def broken(self: Witness, request: Attest) -> Attested:
        reply: Attested = right(self, request)
        return reply if reply.has_forgotten else reply._replace(mine=self.history.attest())

    return broken


def ids_are_not_compared(right: Any) -> Any:
    def broken(self: History, point: Point) -> Any:
        ids = {each.start: each.id for each in self._starts}
        return right(self, point._replace(id=ids.get(point.start, point.id)))

    return broken


def later_records_make_up_for_lost_ones(right: Any) -> Any:
    return lambda self, point: (
        point.position <= self.synced and right(self, point._replace(position=0))
    )


def the_evidence_is_replaced(right: Any) -> Any:
    return lambda self, request: right(self, request._replace(yours=b""))


def attestations_are_not_in_the_journal(right: Any) -> Any:
    return lambda self, sender, *args: sender == WITNESS or right(self, sender, *args)


def clients_are_answered_at_once(right: Any) -> Any:
    return lambda self, payload: False


def an_empty_store_trusts_the_logs(right: Any) -> Any:
    return lambda self, identity: None


FAULTS: dict[Callable[[Any], Any], tuple[str, ...]] = {
    a_record_is_attested_before_its_sync: ("power cut", "slow disk"),
    a_start_is_attested_before_it_is_on_disk: ("kill", "power cut"),
    there_is_no_checksum: ("damaged attestations",),
    a_start_that_is_no_longer_kept_is_lacking: ("kill", "power cut", "partition"),
}
"""What makes a bug show. The others show when copies are put back, after the faults."""


@pytest.mark.parametrize(
    ("owner", "name", "bug", "finding"),
    [
        (GroupCommit, "_write", a_record_is_attested_before_its_sync, FALSE_ALARM),
        (Checkpoint, "flush", a_start_is_attested_before_it_is_on_disk, FALSE_ALARM),
        (History, "_checksum", there_is_no_checksum, FALSE_ALARM),
        (History, "_has", a_start_that_is_no_longer_kept_is_lacking, FALSE_ALARM),
        (Witness, "reply", a_starting_member_attests, FALSE_ALARM),
        (History, "_has", ids_are_not_compared, MISSED),
        (History, "_has", later_records_make_up_for_lost_ones, MISSED),
        (Witness, "reply", the_evidence_is_replaced, MISSED),
        (RecordBuffer, "add", attestations_are_not_in_the_journal, MISSED),
        (Gate, "holds", clients_are_answered_at_once, "has voted"),
        (LoadedState, "_compare_all_keys_if_empty", an_empty_store_trusts_the_logs, "not learned"),
    ],
)
def test_a_planted_bug_is_found(
    owner: type,
    name: str,
    bug: Callable[[Any], Any],
    finding: str,
    monkeypatch: pytest.MonkeyPatch,
    search: Search,
) -> None:
    faults = FAULTS.get(bug, ())

    def find(seed: int) -> bool:
        report = simulate(seed, 8.0 if faults else 1.0, faults, "copies", brief=bool(faults))
        return finding in str(report.violations)

    monkeypatch.setattr(owner, name, bug(getattr(owner, name)))
    search(MAX_SEEDS, find)
