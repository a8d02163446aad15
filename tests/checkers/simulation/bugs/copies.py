"""Bugs in how a member catches up, and in how old copies and rollbacks are exposed."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from bench.harness.simulated import replaced
from paxoskv.client.rounds._unanimity import Unanimity
from paxoskv.member.acceptor._group_commit import GroupCommit
from paxoskv.member.acceptor._log_server import LogServer
from paxoskv.member.acceptor._records import RecordBuffer
from paxoskv.member.acceptor._recovery import LoadedState
from paxoskv.member.acceptor.witness import WITNESS, Gate, Witness
from paxoskv.member.jobs.attestation import Attestation
from paxoskv.member.server._connection import Connection
from paxoskv.member.storage.changelog import ChangeLog
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.history import History, Point
from paxoskv.wire.messages import Attest, Attested
from tests.checkers.simulation.copies import WITH_MEMORY
from tests.support.breaks import Break

from .table import CRASHES, Runs, add, bug

ABSENCES = Runs("absences", 5.0, (), brief=False, seeds=60)

PUT_BACK = Runs("copies", 1.0, (), brief=False, seeds=100)
"""Copies are put back only when the faults are over."""

BEHIND = "has not learned"
FALSE_ALARM, MISSED = "is refused, but has forgotten nothing", "is not refused"
REFUSES_A_CLIENT, DISCARDED = "refuses .*, but has forgotten nothing", "gets a discarded value"


def _with(*faults: str) -> Runs:
    return Runs("copies", 8.0, faults, seeds=100)


@bug(LogServer, "_list", ABSENCES, BEHIND)
def a_trimmed_log_is_not_noticed(right):
    return lambda self, reader, after: (b"", None)


@bug(ChangeLog, "write", ABSENCES, BEHIND)
def slow_votes_are_not_logged(right):
    def broken(self: ChangeLog, *args: Any) -> None:
        self.slow_votes.clear()
        right(self, *args)

    return broken


@bug(Unanimity, "track", ABSENCES, "reported as unanimous")
def a_fast_quorum_is_reported_as_unanimous(right):
    def broken(self: Unanimity, round_: Any, fan_out: Any) -> None:
        links = {each: fan_out.links[each] for each in round_.responded}
        right(self, round_, SimpleNamespace(links=links, outstanding={}))

    return broken


@bug(GroupCommit, "_write", _with("power cut", "slow disk"), f"{FALSE_ALARM}|{REFUSES_A_CLIENT}")
def a_record_is_attested_before_its_sync(right):
    async def broken(self: GroupCommit) -> None:
        self._history.synced = self._journal.number + 1
        await right(self)

    return broken


@bug(Checkpoint, "flush", _with(*CRASHES), FALSE_ALARM)
def a_start_is_attested_before_it_is_on_disk(right):
    def broken(self: Checkpoint) -> None:
        history = self._keys.history
        if history and self._keys.checkpoints == 1:
            (self._keys.history,) = self._rows.get([b"history"])
        right(self)
        self._keys.history = history

    return broken


@bug(History, "_checksum", _with("damaged attestations"), FALSE_ALARM)
def there_is_no_checksum(right):
    return lambda self, data: bytes(16)


@bug(History, "_has", _with(*CRASHES, "partition"), FALSE_ALARM)
def a_start_that_is_no_longer_kept_is_lacking(right):
    return lambda self, point, name: (
        point.start >= self._starts[0].start and right(self, point, name)
    )


@bug(Witness, "reply", PUT_BACK, FALSE_ALARM)
def a_starting_member_attests(right):
    def broken(self: Witness, request: Attest) -> Attested:
        reply: Attested = right(self, request)
        if reply.has_forgotten:
            return reply
        return reply._replace(mine=self.history.attest(request.member))

    return broken


@bug(History, "_has", PUT_BACK, MISSED)
def ids_are_not_compared(right):
    def broken(self: History, point: Point, name: bytes) -> Any:
        ids = {each.start: each.id for each in self._starts}
        return right(self, point._replace(id=ids.get(point.start, point.id)), name)

    return broken


@bug(History, "_has", PUT_BACK, MISSED)
def later_records_make_up_for_lost_ones(right):
    def broken(self: History, point: Point, name: bytes) -> Any:
        if point.start < self._starts[-1].start and point.position <= self.synced:
            point = point._replace(position=0)
        return right(self, point, name)

    return broken


@bug(Witness, "reply", PUT_BACK, MISSED)
def the_evidence_is_replaced(right):
    return lambda self, request: right(self, request._replace(yours=b""))


@bug(RecordBuffer, "add", PUT_BACK, MISSED)
def attestations_are_not_in_the_journal(right):
    return lambda self, sender, *args: sender == WITNESS or right(self, sender, *args)


@bug(Gate, "holds", PUT_BACK, "has voted")
def clients_are_answered_at_once(right):
    return lambda self, payload: False


@bug(Attestation, "_lack_of_quorum", PUT_BACK, "has voted")
def the_gate_opens_without_a_quorum(right):
    return lambda self: ""


@bug(LoadedState, "_compare_all_keys_if_empty", PUT_BACK, "not learned")
def an_empty_store_trusts_the_logs(right):
    return lambda self, identity: None


# --- Points, and snapshots with memory ------------------------------------------------


@bug(History, "has_told", PUT_BACK, DISCARDED)
def the_point_in_a_hello_is_ignored(right):
    return lambda self, told: True


@bug(Connection, "_new_point", Runs("calls", 5.0, CRASHES), REFUSES_A_CLIENT)
def a_client_is_told_a_point_that_is_not_on_disk(right):
    def broken(self: Connection) -> bytes:
        history = self._host.witness.history
        with replaced(history, "synced", history.synced + 1):
            return right(self)

    return broken


def _forgetting_whom(right):
    """Compare a point of the present start with the journal, and not with what was told."""

    def broken(self: History, *args: Any) -> bool:
        with replaced(self, "_told", {}), replaced(self, "_told_others", self.synced):
            return right(self, *args)

    return broken


add(
    "it is forgotten which client was told",
    Break(History, "has_told", _forgetting_whom),
    PUT_BACK,
    DISCARDED,
)
add(
    "it is forgotten which member was told",
    Break(History, "lacks", _forgetting_whom),
    PUT_BACK,
    f"{MISSED} with its {WITH_MEMORY}",
)
