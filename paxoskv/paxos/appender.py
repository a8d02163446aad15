"""The appender: writes the version after the latest, or finds out what the latest is now.

Rule R7. One appender tries one version. Its result is its own proposal, another one that won
the version, or a later version that was there first. The caller goes on from that.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from .messages import (
    AcceptorId,
    Commit,
    Compacted,
    Instance,
    Proposal,
    Reply,
    Request,
)
from .operation import Done, Doubtful, Latest, Outcome
from .proposer import Ballots, Decision, Proposer, Tops
from .quorums import Quorums
from .reader import Finder


class Appender:
    """Proposes for one version, if that is newer than all that was chosen before the call.

    The result is one of these:

    - what the version holds in the end;
    - if later versions may have been chosen before the call, the latest version of the key (None:
      it has none);
    - :class:`Doubtful`, if besides that its own proposal may be chosen, now or later.

    Args:
        instance: the version after the latest that the client knows.
        own: the proposal to make.
        quorums: the quorums of the cluster.
        ballots: makes the ballots of this client.
        fast: whether to begin with phase 2 at ballot 0; see :class:`~.proposer.Proposer`.
    """

    def __init__(
        self,
        instance: Instance,
        own: Proposal,
        quorums: Quorums,
        ballots: Ballots,
        *,
        fast: bool = False,
    ) -> None:
        self._own = own
        self.quorums = quorums
        self._ballots = ballots
        self._tops = Tops(quorums)
        self._proposer = Proposer(instance, own, quorums, ballots, self._tops, fast=fast)
        self._finder: Finder | None = None  # once it looks for later versions

    @property
    def instance(self) -> Instance:
        """The key and the version that it proposes for."""
        return self._proposer.instance

    @property
    def maybe(self) -> Proposal | None:
        """Its own proposal, if that may be chosen now or later (rule R7); else None."""
        return self._proposer.maybe

    @property
    def _active(self) -> Proposer | Finder:
        return self._proposer if self._finder is None else self._finder

    @property
    def replied(self) -> AbstractSet[AcceptorId]:
        """The acceptors that have replied to the current request."""
        return self._active.replied

    @property
    def lost(self) -> int:
        """How many of its attempts to write were refused."""
        return self._proposer.lost

    @property
    def crowded(self) -> bool:
        """Whether other clients have or await the turn to write the key."""
        return self._proposer.crowded

    @property
    def commit(self) -> Commit | None:
        """What to tell the acceptors if they may not know what is chosen, or None."""
        return self._active.commit

    def missed(self, acceptors: Iterable[AcceptorId]) -> None:
        """Take note that these acceptors have not taken the current request, and never will."""
        if self._finder is None:
            self._proposer.missed(acceptors)

    def enter(self, quorums: Quorums) -> None:
        """Begin again in a later epoch. A proposal that was given up is never sent there (R13)."""
        self.quorums = quorums
        self._tops.enter(quorums)
        self._finder = None
        if self._proposer.given_up:
            self._look_up()
        else:
            self._proposer.enter(quorums)

    def ask(self) -> Request:
        """Return the next request: the proposer's, or once that was overtaken, the look-up's."""
        if self._finder is None and self._proposer.overtaken:
            return self._look_up()
        return self._active.ask()

    def _look_up(self) -> Request:
        """Begin to look for later versions."""
        key = self.instance.key
        self._finder = Finder(key, self.quorums, self._ballots, tops=self._tops)
        return self._finder.ask()

    def receive(
        self, acceptor: AcceptorId, reply: Reply, again: bool = False
    ) -> Outcome[Latest | Doubtful | None] | None:
        """Take a reply, and return what to do next; see :meth:`.Operation.receive`."""
        if self._finder is None:
            outcome = self._proposer.receive(acceptor, reply, again)
            return self._decided(outcome.result) if isinstance(outcome, Done) else outcome
        found = self._finder.receive(acceptor, reply, again)
        return self._found(found.result) if isinstance(found, Done) else found

    def _decided(self, decision: Decision) -> Outcome[Latest | Doubtful | None]:
        if isinstance(decision, Compacted):
            return self._found(Latest(decision.latest, decision.proposal))
        assert decision is not None, "whoever proposes something ends with something"
        if decision.id == self._own.id and not self._tops.allow(self.instance.ver):
            return self._look_up()  # another client finished it, and did not check the tops
        return Done(Latest(self.instance.ver, decision))

    def _found(self, latest: Latest | Compacted | None) -> Done[Latest | Doubtful | None]:
        assert not isinstance(latest, Compacted), "the latest is never dropped"
        if latest is not None and latest.proposal.id == self._own.id:
            ours = self._tops.allow(latest.ver)
            return Done(latest if ours else Doubtful(latest))
        return Done(latest if self.maybe is None else Doubtful(latest))
