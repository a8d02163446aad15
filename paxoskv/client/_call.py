"""One call of a client, and the ways in which it can end."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

import trio

from ..errors import Unavailable
from ..links.cluster import Cluster
from ..paxos.appender import Appender
from ..paxos.ballots import Ballots
from ..paxos.messages import MEMBERS, NO_TOP
from ..paxos.operation import Known, Operation
from ..paxos.proposer import Proposer
from ..paxos.quorums import Quorums
from ..paxos.requests import ACCEPT, READ, Array
from ..paxos.round import BatchedCall
from ..values import to_entry


class CallStatus(Enum):
    """How a call can end without a result from a state machine.

    Attributes:
        CONFIRMED: the acceptors have confirmed ``call.known``. A write's own proposal is chosen; a
            read has found nothing newer than the client knew.
        UNFINISHED: a read has found an undecided version, and may not write to finish it.
    """

    CONFIRMED = "confirmed"
    UNFINISHED = "unfinished"


# Every call tests for these, and a global is much quicker to look up than a member of an enum.
CONFIRMED: Final = CallStatus.CONFIRMED
UNFINISHED: Final = CallStatus.UNFINISHED


class Call(BatchedCall):
    """A call, with the task that waits for it.

    Args:
        name: its name in error messages.
        request: its first request.
        known: for a write, its own proposal; for a read, the version that the client knows.
        deadline: when it times out, on trio's clock.
        writes: whether it may write. A read may not, unless it holds the client's lock on the key.
        begin: creates its state machine, if it needs one from the start.

    Attributes:
        first: its first request.
        top: the highest version of the key that an explicit reply has reported.
    """

    __slots__ = ("begin", "deadline", "first", "name", "task", "top", "writes")

    def __init__(
        self,
        name: str,
        request: Array,
        known: Known | None,
        deadline: float,
        *,
        writes: bool = True,
        begin: Callable[[Quorums, Ballots], Operation[Any]] | None = None,
    ) -> None:
        super().__init__(request, known)
        self.begin = begin
        self.name = name
        self.first = request
        self.deadline = deadline
        self.writes = writes
        self.task: trio.lowlevel.Task | None = None
        self.top = NO_TOP

    @property
    def key(self) -> str:
        """The key that it concerns, or the prefix of a scan."""
        _, key, *_ = self.first
        return str(key)

    @property
    def what(self) -> str:
        """Its description in error messages."""
        match self.first:
            case (kind, key, _) if kind == READ and key == MEMBERS:
                return "members"
            case (kind, key, ver) if kind == READ:
                return f"{self.name} {key!r} version {ver}"
            case (kind, key, ver, *_, is_append) if kind == ACCEPT and not is_append:
                return f"{self.name} {key!r} version {ver}"
        return f"{self.name} {self.key!r}"

    def abort(self, _: object) -> trio.lowlevel.Abort:
        """Send no further request, because the task was cancelled."""
        self.request = None
        return trio.lowlevel.Abort.SUCCEEDED

    def timed_out(self, cluster: Cluster, timeout: float) -> Unavailable:
        """Return the error for a missed deadline. It says what the call was waiting for."""
        text = f"{self.what}: not done within {timeout:g} s: "
        if not cluster.links:
            return Unavailable(text + cluster.explain(()))
        operation = self.operation
        replied = () if operation is None else operation.replied
        if not cluster.quorums.reached(replied):
            text += cluster.explain(replied)
        else:
            text += "other proposers kept overtaking it"
            if absent := cluster.absent(replied):
                text += f"; {absent}"
        if not isinstance(operation, Proposer | Appender) or operation.maybe is None:
            return Unavailable(text)
        maybe = operation.maybe
        return Unavailable(text, to_entry(*operation.instance, maybe.value), maybe)
