"""The rules that a learner may break.

Each is broken from outside, by changing what the real algorithm is given. So
:mod:`paxoskv.paxos` has no switch that could break a real client or acceptor.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from paxoskv.paxos.acceptor import BLANK, Register, answer
from paxoskv.paxos.messages import (
    FAST,
    NO_TOP,
    Accept,
    AcceptorId,
    Prepare,
    Promise,
    Proposal,
    Refusal,
    Reply,
    Vote,
)
from paxoskv.paxos.quorums import Quorums


class Broken(StrEnum):
    """The rule that is broken, by its name in a URL."""

    NONE = ""
    MEMORY = "memory"  # an acceptor forgets on a crash (R1)
    PROMISE = "promise"  # an acceptor ignores its promise (R3)
    VOTES = "votes"  # a proposer ignores reported votes (R4)
    OVERLAP = "overlap"  # quorums do not overlap
    FAST_QUORUM = "fast-quorum"  # a majority counts as a fast quorum

    def after_crash(self, register: Register) -> Register:
        """Return what an acceptor still has after a crash."""
        return BLANK if self is Broken.MEMORY else register

    def answer(self, register: Register, request: Prepare | Accept) -> tuple[Register, Reply]:
        """Return an acceptor's new register and its reply."""
        if self is Broken.PROMISE and isinstance(request, Accept):
            after, reply = answer(register._replace(promised=FAST), NO_TOP, request)
            return after._replace(promised=max(register.promised, after.promised)), reply
        return answer(register, NO_TOP, request)

    def as_read(self, reply: Reply) -> Reply:
        """Return what a proposer reads in a reply."""
        if self is Broken.VOTES and isinstance(reply, Promise | Refusal):
            return reply._replace(voted=None)
        return reply

    def quorums(self, n: int) -> Quorums:
        """Return the quorums of ``n`` acceptors."""
        quorums = _MajorityIsFast(n) if self is Broken.FAST_QUORUM else Quorums(n)
        if self is Broken.OVERLAP:
            quorums.quorum = n // 2
        return quorums


class _MajorityIsFast(Quorums):
    """Quorums in which a single vote at ballot 0 may belong to a chosen proposal."""

    def __init__(self, n: int) -> None:
        super().__init__(n)
        self.fast_quorum = self.quorum

    def choose(self, promises: Mapping[AcceptorId, Vote | None]) -> Proposal | None:
        """Follow R4 as far as possible.

        If the promises report two proposals at ballot 0, either may be chosen, and no answer is
        safe. The result is then None, so the proposer proposes its own value.
        """
        votes = [vote for vote in promises.values() if vote is not None]
        if any(vote.ballot != FAST for vote in votes):
            return super().choose(promises)
        proposals = {vote.proposal for vote in votes}
        return proposals.pop() if len(proposals) == 1 else None
