"""The operation that asks the members for the versions that a watch has skipped."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import cast

from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import AcceptorId, Commit, Copy, Fetched, Reply, Request
from paxoskv.paxos.operation import WAIT_FOR_ALL, Done, Outcome
from paxoskv.paxos.purging import PURGED
from paxoskv.paxos.quorums import Quorums
from paxoskv.wire.messages import Recall


def follows(run: list[Copy], known: int) -> bool:
    """Return whether the reply to a :class:`.Recall` proves that no version lies before it."""
    return bool(run) and (run[0].ver == known + 1 or not run[0].is_floor)


class Recaller:
    """Finds the earliest consecutive versions of a key above ``known`` that a member has.

    They are chosen, so one member suffices. Each may have missed a commit, or have restarted. So
    if no member of a quorum has the next version, the others get a moment too.

    Attributes:
        best: the result so far, which the caller takes if that moment ends.
    """

    commit: Commit | None = None

    def __init__(self, key: str, known: int, quorums: Quorums, _: Ballots) -> None:
        self.quorums = quorums
        self._recall = Recall(key, known)
        self._runs: dict[AcceptorId, list[Copy]] = {}
        self.best: list[Copy] = []

    @property
    def replied(self) -> AbstractSet[AcceptorId]:
        """The acceptors that have replied."""
        return self._runs.keys()

    def enter(self, quorums: Quorums) -> None:
        """Restart in a later epoch."""
        self.quorums, self._runs = quorums, {}

    def ask(self) -> Request:
        """Return the request."""
        return cast("Request", self._recall)

    def receive(
        self, acceptor: AcceptorId, reply: Reply, again: bool = False
    ) -> Outcome[list[Copy]] | None:
        """Record a member's versions, and return the best ones once that is known."""
        assert isinstance(reply, Fetched)
        run = self._runs[acceptor] = [*filter(None, reply.items)]
        if follows(run, self._recall.known):
            return Done(run)
        runs = filter(None, self._runs.values())
        best = self.best = min(runs, key=lambda run: (run[0].ver, -len(run)), default=[])
        if not self.quorums.reached(self._runs):
            return None
        is_new_key = len(best) > 1 and best[0].proposal == PURGED
        is_final = not best or is_new_key or len(self._runs) == self.quorums.n
        return Done(best) if is_final else WAIT_FOR_ALL
