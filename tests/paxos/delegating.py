"""A reader that may not write, together with the member that serves its Settle, as one operation.

The reader is the real one. Acceptors get its Settle as a Read, as they do behind a member's guard.
The first that reports a vote runs a real proposer, whose result becomes that acceptor's reply. The
proposer borrows the reader's ballots, of which the reader uses none. If a second member settles at
the same time, it acts as any other client that finishes the version.
"""

from __future__ import annotations

from typing import Any

from paxoskv._base.rights import Rights
from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import (
    AcceptorId,
    Chosen,
    Find,
    Instance,
    Proposal,
    Read,
    Reply,
    Report,
    Settle,
    Settled,
)
from paxoskv.paxos.operation import Backoff, Done
from paxoskv.paxos.proposer import Proposer
from paxoskv.paxos.quorums import Quorums
from paxoskv.paxos.reader import Finder, Reader

from .frames import KEY


class DelegatedRead:
    """Reads a version; or the latest, if ``ver`` is None. See :class:`.Operation`."""

    commit = None

    def __init__(self, ver: int | None, quorums: Quorums, ballots: Ballots) -> None:
        ballots.rights = Rights(read=(KEY,))
        self._ballots = ballots
        self._reader = (
            Finder(KEY, quorums, ballots)
            if ver is None
            else Reader(Instance(KEY, ver), quorums, ballots)
        )
        self.enter(quorums)

    def enter(self, quorums: Quorums) -> None:
        self.quorums = quorums
        self._reader.enter(quorums)
        self._settling: Instance | None = None
        self._proposers: dict[AcceptorId, Proposer] = {}  # at most one

    def ask(self) -> Any:
        for proposer in self._proposers.values():
            return proposer.ask()
        return self._sent(self._reader.ask())

    def receive(self, acceptor: AcceptorId, reply: Reply, again: bool = False) -> Any:
        if self._proposers:
            ((member, proposer),) = self._proposers.items()
            outcome = proposer.receive(acceptor, reply, again)
            if not isinstance(outcome, Done):
                return outcome
            self._proposers = {}
            result, top = outcome.result, proposer.instance.ver
            reply = Chosen(result, top) if isinstance(result, Proposal) else result or Settled(top)
            acceptor = member
        elif self._settling and isinstance(reply, Report) and reply.voted:
            self._proposers[acceptor] = Proposer(self._settling, None, self.quorums, self._ballots)
            return self.ask()
        return self._sent(self._reader.receive(acceptor, reply, again))

    def _sent(self, outcome: Any) -> Any:
        """Return the reader's next step, as the acceptors get it."""
        if isinstance(outcome, Done | Backoff | None):
            return outcome
        assert isinstance(outcome, Read | Find | Settle), "a reader that may not write has proposed"
        self._settling = outcome.instance if isinstance(outcome, Settle) else None
        return Read(self._settling) if self._settling else outcome
