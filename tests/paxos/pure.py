"""Acceptors without a network or a clock: the test decides which of them answer."""

from __future__ import annotations

from typing import Any

from paxoskv.member.storage.keys import Keys
from paxoskv.paxos.keyspace import Acceptor
from paxoskv.paxos.messages import (
    Accept,
    Ballot,
    Commit,
    Instance,
    Prepare,
    Proposal,
    ProposalId,
    Request,
    answers,
)
from paxoskv.paxos.operation import Backoff, Done, Operation, ResultT

MAX_STEPS = 50


def proposal_of(proposer: bytes, value: bytes | None, serial: int = 1) -> Proposal:
    return Proposal(ProposalId(proposer, serial), value)


class Acceptors:
    """A few acceptors with registers in memory, named by letters: A, B, C, …"""

    def __init__(self, names: str = "ABC", keep: int = 16) -> None:
        self.by_name = {name: Acceptor(Keys(), keep) for name in names}
        self.requests: list[Request] = []  # all that `drive` has sent

    def drive(self, operation: Operation[ResultT], answering: str) -> ResultT:
        """Drive an operation to its end, and return its result.

        Args:
            operation: the operation.
            answering: the names of the acceptors that answer each request, in this order.
        """
        request: Request = operation.ask()
        for _ in range(MAX_STEPS):
            outcome = self._fan_out(operation, request, answering)
            if isinstance(outcome, Done):
                result: ResultT = outcome.result
                return result
            assert outcome is not None, f"a quorum answered, so {request} must lead to a next step"
            request = operation.ask() if isinstance(outcome, Backoff) else outcome
        raise AssertionError(f"the operation must end within {MAX_STEPS} steps")

    def _fan_out(self, operation: Operation[Any], request: Request, answering: str) -> Any:
        self.requests.append(request)
        latest = None
        for name in answering:
            reply = self.by_name[name].handle(request)
            assert answers(reply, request)
            outcome = operation.receive(name.encode() * 16, reply)
            if outcome is not None and not isinstance(outcome, Backoff):
                return outcome
            latest = outcome or latest
        return latest

    def vote(self, names: str, ver: int, value: bytes, n: int = 1, key: str = "foo") -> Proposal:
        """Let acceptors vote for a proposal of a proposer that is never heard of again."""
        who = bytes([n]) * 8 + ver.to_bytes(8, "big")
        proposal = proposal_of(who, value)
        for name in names:
            instance = Instance(key, ver)
            self.by_name[name].handle(Prepare(instance, Ballot(n, who)))
            self.by_name[name].handle(Accept(instance, Ballot(n, who), proposal))
        return proposal

    def commit(self, names: str, ver: int, proposal: Proposal, key: str = "foo") -> None:
        """Tell acceptors that a proposal is chosen, with its value."""
        for name in names:
            self.by_name[name].handle(Commit(Instance(key, ver), proposal.id, proposal))
