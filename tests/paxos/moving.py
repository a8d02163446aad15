"""What `paxoskv.client.admin` does to change the members, without its awaits.

Nothing is copied ahead here: all is read in the change, as after a gap in a trail.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from paxoskv.paxos import handover
from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import (
    MEMBERS,
    AcceptorId,
    Commit,
    Compacted,
    Copy,
    Drop,
    Fetch,
    Instance,
    Inventory,
    Request,
    Survey,
)
from paxoskv.paxos.operation import Backoff, Done, Outcome
from paxoskv.paxos.proposer import Decision, Proposer
from paxoskv.paxos.quorums import Joint, Quorums


def id_of(name: str) -> AcceptorId:
    """Return the id of the acceptor with this letter."""
    return name.encode() * 16


class Epoch(NamedTuple):
    """An epoch. Its members are letters; in a stable one, the old and the new ones are the same."""

    old: str
    new: str
    quorums: Quorums

    @classmethod
    def first(cls, members: str) -> Epoch:
        """Return the epoch with which a cluster begins."""
        return cls(members, members, Quorums(len(members)))

    def era(self, coming: str) -> list[Epoch]:
        """Return the two epochs that follow this stable one."""
        number = self.quorums.epoch
        joint = Joint(map(id_of, self.new), map(id_of, coming), number + 1)
        stable = Quorums(len(coming), number + 2)
        return [Epoch(self.new, coming, joint), Epoch(coming, coming, stable)]

    @property
    def all_members(self) -> list[str]:
        """The members of both lists."""
        return sorted({*self.old, *self.new})


class Handover:
    """An operation that lets the new members learn all, with those who answer its first Survey.

    Attributes:
        quorums: those of the change.
        awaited: those whom the request is for, and who have not replied. Empty: it is for all.
    """

    commit = None

    def __init__(self, old: str, coming: str, quorums: Quorums, ballots: Ballots) -> None:
        self.quorums = quorums
        self.awaited: set[AcceptorId] = set()
        self._old, self._coming = old, coming
        self._ballots = ballots
        self._party: set[AcceptorId] = set()  # while there are more pages
        self._stocks: dict[AcceptorId, Inventory] = {}
        self._next: Instance | None = Instance(MEMBERS, 0)
        # Instance, source and pupils. The model renames acceptors only in sets and dicts.
        self._lacks: list[list[Any]] = []
        self._settler: Proposer | None = None
        self._lessons: list[Request] = []  # for the first lack; the first is under way

    def ask(self) -> Outcome[None]:
        """Return the first request, or what follows a pause."""
        if self._settler is not None:
            return self._settler.ask()
        return self._compare() if self._stocks else self._go_on()

    def receive(self, acceptor: AcceptorId, reply: Any, again: bool) -> Outcome[None] | None:
        """Take a reply, and return what to do next."""
        if self._settler is not None:
            outcome = self._settler.receive(acceptor, reply, again)
            return self._settled(acceptor, outcome.result) if isinstance(outcome, Done) else outcome
        if not self.awaited:
            self._stocks[acceptor] = reply
            return Backoff(1.0, 1.0) if self.quorums.reached(self._stocks) else None
        if acceptor not in self.awaited:
            return None
        self.awaited.remove(acceptor)
        if isinstance(reply, Inventory):
            self._stocks[acceptor] = reply
        if self.awaited:
            return None
        if self._lessons:
            return self._teach(self._lessons[1:])
        return self._compare() if self._stocks else self._copy(reply.items[0])

    def _compare(self) -> Outcome[None]:
        inventories, self._stocks = self._stocks, {}
        learners = inventories.keys() & map(id_of, self._coming)
        newcomers = inventories.keys() - map(id_of, self._old)
        gaps, self._next = handover.compare(inventories, learners, newcomers)
        self._party = set() if self._next is None else {*inventories}
        self._lacks = [[each.instance, {each.source} - {None}, {*each.learners}] for each in gaps]
        return self._go_on()

    def _go_on(self) -> Outcome[None]:
        """Turn to the next lack, or else to the next page."""
        if not self._lacks:
            self.awaited = {*self._party}
            return Done(None) if self._next is None else Survey(self._next, ())
        instance, source, _ = self._lacks[0]
        self.awaited, self._lacks[0][1] = source, set()
        if source:
            return Fetch((instance,))
        self._settler = Proposer(instance, None, self.quorums, self._ballots)
        return self._settler.ask()

    def _settled(self, acceptor: AcceptorId, decision: Decision) -> Outcome[None]:
        self._settler = None
        if isinstance(decision, Compacted):
            self._lacks[0][1] = {acceptor}
            return self._go_on()
        if decision is None:
            return self._teach([])
        return self._copy(Copy(self._lacks[0][0].ver, decision, is_floor=False))

    def _copy(self, copy: Copy) -> Outcome[None]:
        instance = Instance(self._lacks[0][0].key, copy.ver)
        commit = Commit(instance, copy.proposal.id, copy.proposal)
        return self._teach([commit, Drop(instance)] if copy.is_floor else [commit])

    def _teach(self, lessons: list[Request]) -> Outcome[None]:
        self._lessons = lessons
        if not lessons:
            del self._lacks[0]
            return self._go_on()
        self.awaited = {*self._lacks[0][2]}
        return lessons[0]
