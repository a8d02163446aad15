"""A round: one fan-out of what many calls ask, decided without I/O. Messages in, messages out.

All calls that wait at a moment ask together, in one frame to all acceptors. Each request has a
predictable reply (:func:`.requests.implicit_reply`). A call that gets only those is done once
enough acceptors have answered the round: nobody looks at it one by one. Any other answer, or one
that does not come in time, makes the call an *operation*: the state machine that would have asked
the same. It hears the answers so far, and goes on alone.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypeAlias

from ..errors import ProtocolError
from .appender import Appender
from .ballots import Ballots
from .messages import AcceptorId, Instance, Proposal, ProposalId, Reply
from .operation import Backoff, Known, Operation, Outcome
from .proposer import Proposer
from .quorums import Quorums
from .reader import Finder, Reader
from .requests import ACCEPT, FIND, READ, Array, implicit_reply


class Call:
    """A call, as the acceptors see it.

    Args:
        request: what it asks first, or its operation, if it needs one from the start.
        known: for a write, its own proposal; for a look-up, the latest version that the client
            knows to be chosen, or None. If all answers are usual, this is what the call finds.

    Attributes:
        request: what it asks now; None once it has ended. A call waits in a round for as long as
            its request is the very one that the round has sent.
        known: the argument.
        operation: its state machine, or None while all is as usual.
    """

    __slots__ = ("known", "operation", "request")

    def __init__(self, request: Array, known: Known | None = None) -> None:
        self.request: Array | None = request
        self.known = known
        self.operation: Operation[Any] | None = None


Step: TypeAlias = Outcome[Any] | ProtocolError | None
"""What a call does next. None: it is done, and all answers were the usual ones."""

Steps: TypeAlias = dict[Call, Step]


def operation_of(
    array: Array, me: bytes, quorums: Quorums, ballots: Ballots, *, fast: bool = True
) -> Operation[Any]:
    """Return the state machine that asks the same as a call does with its first request.

    Args:
        array: the request.
        me: the id of the client.
        quorums: the quorums of the cluster.
        ballots: makes the ballots of the client.
        fast: whether a write begins at ballot 0; if not, it begins with phase 1.
    """
    kind, key, ver, *rest = array
    if kind == FIND:
        return Finder(key, quorums, ballots, below=ver)
    if kind == READ:
        return Reader(Instance(key, ver), quorums, ballots)
    assert kind == ACCEPT, "all other calls have an operation from the start"
    _, _, serial, value, append = rest
    own = Proposal(ProposalId(me, serial), value)
    if append:
        return Appender(Instance(key, ver), own, quorums, ballots, fast=fast)
    return Proposer(Instance(key, ver), own, quorums, ballots, fast=fast)


class Round:
    """The requests of one frame, and what has come back.

    Args:
        calls: the calls that ask.
        me: the id of the client.
        quorums: the quorums of the cluster.
        ballots: makes the ballots of the client.

    Attributes:
        calls, quorums: the arguments.
        requests: the requests of the calls, in their order.
        responded: the acceptors that have responded, each with whether the frame was resent.
        slow_path: the indexes of the calls that became operations.
    """

    __slots__ = ("_ballots", "_me", "calls", "quorums", "requests", "responded", "slow_path")

    def __init__(
        self, calls: Sequence[Call], me: bytes, quorums: Quorums, ballots: Ballots
    ) -> None:
        self.calls = calls
        self.requests = [call.request or () for call in calls]
        self.responded: dict[AcceptorId, bool] = {}
        self.slow_path = {index for index, call in enumerate(calls) if call.operation is not None}
        self._me = me
        self.quorums = quorums
        self._ballots = ballots

    @property
    def waiting(self) -> bool:
        """Whether any call still waits for an answer to what it asked here."""
        pairs = zip(self.calls, self.requests, strict=True)
        return any(call.request is request for call, request in pairs)

    def on_response(self, acceptor: AcceptorId, replies: Mapping[int, Reply], again: bool) -> Steps:
        """Take the answer of an acceptor, and return what calls do next.

        Args:
            acceptor: the acceptor.
            replies: its replies that are not the usual ones, by index.
            again: whether it may have received the frame before.
        """
        steps: Steps = {}
        if acceptor in self.responded:
            return steps
        for index in replies:
            self._to_slow_path(index, steps)
        for index in self.slow_path:
            self._deliver(index, acceptor, replies.get(index), again, steps)
        self.responded[acceptor] = again
        if len(self.responded) == self.quorums.fast_quorum:
            steps.update(dict.fromkeys([self.calls[index] for index in self._implicit()]))
        elif self.quorums.reached(self.responded):  # enough for all but votes at ballot 0
            for index in self._implicit():
                if self.requests[index][0] != ACCEPT:
                    steps[self.calls[index]] = None
        return steps

    def wait_no_longer(self) -> Steps:
        """Make operations of the calls that only wait for acceptors which are late."""
        steps: Steps = {}
        if self.quorums.reached(self.responded):
            for index in self._implicit():
                self._to_slow_path(index, steps)
        return steps

    def leave(self, quorums: Quorums, missed: Collection[AcceptorId]) -> Steps:
        """Let the calls that still wait here begin again in a later epoch (rule R13).

        Args:
            quorums: the quorums of that epoch.
            missed: the acceptors that have not taken the frame, and never will.
        """
        steps: Steps = {}
        for index, call in enumerate(self.calls):
            if call.request is self.requests[index]:
                self._to_slow_path(index, {})
                assert call.operation is not None
                if isinstance(call.operation, Proposer | Appender):
                    call.operation.missed(missed)
                call.operation.enter(quorums)
                try:
                    steps[call] = call.operation.ask()
                except ProtocolError as error:
                    steps[call] = error
        return steps

    def part(self, call: Call) -> None:
        """Make an operation of a call that is about to end, to see what became of it."""
        for index, each in enumerate(self.calls):
            if each is call:
                self._to_slow_path(index, {})

    def _implicit(self) -> list[int]:
        """Return the indexes of the calls that wait here, and have had only usual answers."""
        pairs = zip(self.calls, self.requests, strict=True)
        return [
            index
            for index, (call, request) in enumerate(pairs)
            if call.request is request and call.operation is None
        ]

    def _to_slow_path(self, index: int, steps: Steps) -> None:
        """Let a call go on alone, with the usual answers that came so far."""
        if index in self.slow_path:
            return
        self.slow_path.add(index)  # also if it has ended: its proposal may not be chosen
        call, request = self.calls[index], self.requests[index]
        if call.request is request:
            call.operation = operation_of(request, self._me, self.quorums, self._ballots)
            call.operation.ask()  # what it has asked already
            for acceptor, again in self.responded.items():
                self._deliver(index, acceptor, None, again, steps)

    def _deliver(
        self, index: int, acceptor: AcceptorId, reply: Reply | None, again: bool, steps: Steps
    ) -> None:
        """Give a reply (None: the usual one) to an operation, unless it has gone on already."""
        call, request = self.calls[index], self.requests[index]
        if call.request is not request or not isinstance(steps.get(call), Backoff | None):
            return
        assert call.operation is not None
        answer = implicit_reply(request) if reply is None else reply
        step: Step
        if answer is None:
            step = ProtocolError("an acceptor has left out a reply that nobody can guess")
        else:
            try:
                step = call.operation.receive(acceptor, answer, again)
            except ProtocolError as error:
                step = error
        if step is not None:
            steps[call] = step
