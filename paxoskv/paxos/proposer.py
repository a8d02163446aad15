"""The proposer: drives one instance through both phases until a proposal is chosen.

Rules R4 and R5. This is the textbook algorithm (Lamport, *Paxos Made Simple*, section 2.2)
with two additions:

- Every refusal shows what its acceptor voted for. So a proposer that loses a duel often learns
  from the refusals alone what has been chosen, and is done.
- The proposer may begin with an Accept at ballot 0, which all proposers share and every acceptor
  has promised from the start (Lamport, *Fast Paxos*, 2006, section 3.3). If a fast quorum votes
  for the proposal, one round trip was enough. Otherwise phase 1 follows, at a higher ballot.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import Final, TypeAlias

from ..errors import ProtocolError
from ..limits import MAX_PAUSE_ROUND_TRIPS
from .eras import ballots_of, is_last
from .messages import (
    END,
    FAST,
    Accept,
    AcceptorId,
    Ballot,
    Chosen,
    Commit,
    Compacted,
    Instance,
    Prepare,
    Promise,
    Proposal,
    Refusal,
    Reply,
    Request,
    Vote,
    Voted,
    WithTop,
)
from .operation import Done, Outcome, Pause
from .quorums import Quorums

Decision: TypeAlias = Proposal | Compacted | None
"""What became of an instance: the chosen proposal; or it was dropped; or nothing is chosen yet."""


_MAX_COUNTED: Final = 2**40
"""Nobody gets to ballots above this one by counting: they are chosen by hand, or of a later era."""


class Ballots:
    """Makes the ballots and the serials of one client. It never makes the same one twice (R5).

    Each ballot is higher than all that were made before, whatever the instance. So a call is not
    refused because of what the acceptors promised to an earlier call of the same client.

    But ballots that nobody gets to by counting are counted apart. Otherwise a client that has met
    one such ballot would use higher ones everywhere, and so would all clients that meet these.

    Args:
        proposer: the id in the ballots and in the ids of the proposals. Nobody else may use it.
    """

    __slots__ = ("_far", "_n", "_proposer", "_serial")

    def __init__(self, proposer: bytes) -> None:
        assert proposer, "only ballot 0 belongs to nobody"
        self._proposer = proposer
        self._n = 0
        self._far = _MAX_COUNTED
        self._serial = 0

    def above(self, seen: Ballot) -> Ballot:
        """Make a new ballot above ``seen``.

        Raises:
            ProtocolError: no ballot is left; only a broken acceptor or client can cause that.
        """
        n = max(self._n, seen.n) + 1
        if n <= _MAX_COUNTED:
            self._n = n
        else:
            n = max(self._far, seen.n) + 1
            if is_last(n - 1):
                raise ProtocolError(f"no ballot is left above {n - 1}, which the acceptors report")
            self._far = n
        return Ballot(n, self._proposer)

    def serial(self) -> int:
        """Return the serial of a new proposal, which makes its id unique."""
        self._serial += 1
        return self._serial


class Tops:
    """The tops of a key that acceptors reported during one call (rule R7).

    No version that was chosen before the call began is higher than the highest top of a quorum.
    Tops only rise, so the lowest one that an acceptor reported is its earliest, and counts.
    """

    __slots__ = ("_allowed", "_quorums", "_told")

    def __init__(self, quorums: Quorums) -> None:
        self._quorums = quorums
        self._told: dict[AcceptorId, int] = {}
        self._allowed = END  # the lowest version that a quorum of an earlier epoch has allowed

    def enter(self, quorums: Quorums) -> None:
        """Count anew in a later epoch. What a whole quorum has shown before stays true."""
        self._allowed = min([self._allowed, *filter(self.allow, self._told.values())])
        self._quorums = quorums
        self._told = {}

    def hear(self, acceptor: AcceptorId, top: int) -> None:
        """Take note of the top that an acceptor reported."""
        known = self._told.get(acceptor)
        if known is None or top < known:
            self._told[acceptor] = top

    def allow(self, ver: int) -> bool:
        """Return whether a quorum reported a top of at most ``ver``: a put may return it then."""
        low = [acceptor for acceptor, top in self._told.items() if top <= ver]
        return ver >= self._allowed or self._quorums.reached(low)


_FOR_ALL: Final = Pause(math.inf, math.inf)
"""Wait for the replies of all acceptors, as long as the driver allows. Each may end the pause."""


class Proposer:
    """Decides one instance: proposes its own proposal unless it has to finish another one.

    Args:
        instance: the instance to decide.
        own: what to propose if the choice is free. With None, a free choice ends in
            ``Done(None)``: nothing is chosen yet, which is all that a reader wants to know.
        quorums: the quorums of the cluster.
        ballots: makes the ballots of this client.
        tops: for a put, the tops that acceptors reported during the call. With them, the own
            proposal is marked ``append`` at ballot 0, and is sent at other ballots only if they
            allow its version (rule R7).
        fast: whether to begin with phase 2 at ballot 0, which all acceptors have promised. If
            not, phase 1 comes first.

    Attributes:
        instance: the instance to decide.
        own: what to propose if the choice is free, or None.
        quorums: the quorums of its epoch.
        overtaken: whether it cannot go on, because the tops do not allow its version, or because
            the version was dropped.
        lost: how many of its attempts were refused.
        crowded: whether other clients have or await the turn to write the key.
        commit: what to tell the acceptors if they may not know what is chosen, or None.
    """

    def __init__(
        self,
        instance: Instance,
        own: Proposal | None,
        quorums: Quorums,
        ballots: Ballots,
        tops: Tops | None = None,
        *,
        fast: bool = False,
    ) -> None:
        self.instance = instance
        self.own = own
        self.lost = 0
        self.crowded = False
        self.commit: Commit | None = None
        self._ballots = ballots
        self._tops = tops
        self._begin(quorums, fast=fast)

    def _begin(self, quorums: Quorums, *, fast: bool) -> None:
        """Begin in an epoch, knowing nothing."""
        self.quorums = quorums
        self.overtaken = False
        self._fast = fast  # until it has begun
        self._is_preparing = False  # whether it is in phase 1, and not in phase 2
        self._ballot = FAST  # of the current attempt
        # The highest that an acceptor said it had promised, or else the one below all of this era.
        self._highest = Ballot(ballots_of(quorums.epoch).start - 1, b"")
        self._vote: Vote | None = None  # what phase 2 asks for
        self._promises: dict[AcceptorId, Vote | None] = {}
        self._replied: set[AcceptorId] = set()
        self._refused = False
        self._pausing = False
        self._votes: dict[AcceptorId, Vote] = {}  # the latest of each acceptor
        # What may become of the own proposal: whether it was sent at ballot 0 and at others; how
        # many votes at ballot 0 make others propose it; and which acceptors have shown that they
        # have not voted for it there, and never will.
        self._sent_fast = self._sent_classic = False
        self._enough = 1 if self._tops is None else quorums.obliging
        self._never: set[AcceptorId] = set()
        self._is_dropped = False  # whether an acceptor has dropped the instance

    def enter(self, quorums: Quorums) -> None:
        """Begin again in a later epoch, with phase 1.

        If the own proposal may be chosen, no reply of that epoch can rule it out (rule R13).
        """
        is_open = self.maybe is not None
        self._begin(quorums, fast=False)
        self._sent_classic = is_open

    def missed(self, acceptors: Iterable[AcceptorId]) -> None:
        """Take note that these acceptors have not taken the current request, and never will."""
        if self._ballot == FAST:
            self._never.update(acceptors)

    @property
    def given_up(self) -> bool:
        """Whether its own proposal was sent, and can no longer be chosen."""
        return self._sent_fast and self.maybe is None

    @property
    def replied(self) -> AbstractSet[AcceptorId]:
        """The acceptors that have replied to the current request."""
        return self._replied

    @property
    def maybe(self) -> Proposal | None:
        """Its own proposal, if that may be chosen now or later (rule R7); else None."""
        return self.own if self._sent_classic or (self._sent_fast and not self._dead) else None

    @property
    def _dead(self) -> bool:
        """Whether the own proposal can no longer be chosen, if it was sent at ballot 0 only.

        Others propose an append only if enough votes oblige them to (R4). Any other proposal may
        be proposed by a client that looks up the latest version and sees a single vote for it.
        """
        return self.quorums.n - len(self._never) < self._enough

    def ask(self) -> Request:
        """Begin phase 2 at ballot 0, or else phase 1 at a new, higher ballot."""
        if self._fast:
            assert self.own is not None, "who has nothing to propose begins with phase 1"
            self._fast = False
            return self._begin_phase_2(self.own)
        self._begin_phase(is_preparing=True)
        self._promises = {}
        self._ballot = self._ballots.above(self._highest)
        return Prepare(self.instance, self._ballot)

    def receive(
        self, acceptor: AcceptorId, reply: Reply, again: bool = False
    ) -> Outcome[Decision] | None:
        """Take a reply, and return what to do next; see :meth:`.Operation.receive`."""
        assert isinstance(reply, WithTop)
        if self._tops is not None:
            top = reply.top
            if isinstance(reply, Voted) and self._ballot == FAST:
                # It voted for an append during this call, so its top was no higher at that moment.
                top = min(top, self.instance.ver)
            self._tops.hear(acceptor, top)
        self._replied.add(acceptor)
        match reply:
            case Voted():
                assert not self._is_preparing
                self.crowded = self.crowded or reply.crowded
                self._learn(acceptor, self._vote)
            case Promise(voted):
                assert self._is_preparing
                self._promises[acceptor] = voted
                self._learn(acceptor, voted)
                self._exclude(acceptor, voted)
            case Refusal(promised, voted):
                self._refused = True
                self._highest = max(self._highest, promised)
                self._learn(acceptor, voted)
                self._exclude(acceptor, voted)
            case Chosen(proposal):
                return Done(proposal)
            case Compacted():
                return self._dropped(acceptor, reply, again)
            case _:
                raise AssertionError(f"a proposer never asks for a {type(reply).__name__}")
        reached = self.quorums.reached
        if not reached(self._replied) and not reached(self._votes):
            return None
        chosen = self.quorums.chosen(self._votes)
        if chosen is not None:
            self.commit = Commit(self.instance, chosen.id, None)
            return Done(chosen)
        if self._is_dropped:
            return self._look_later(first=False)
        if self._is_preparing and reached(self._promises):
            return self._choose()
        if not reached(self._replied):
            return None
        return self._pause_at_ballot_0() if self._ballot == FAST else self._pause()

    def _learn(self, acceptor: AcceptorId, vote: Vote | None) -> None:
        if vote is None:
            return
        known = self._votes.get(acceptor)
        if known is None or vote.ballot > known.ballot:
            self._votes[acceptor] = vote
        elif vote.ballot == known.ballot and vote.proposal != known.proposal:
            raise ProtocolError("an acceptor shows two votes at one ballot")

    def _exclude(self, acceptor: AcceptorId, voted: Vote | None) -> None:
        """Take note if an acceptor has not voted for the own proposal at ballot 0, and never will.

        It has promised a higher ballot, or it has refused. The reason for a refusal never goes
        away: its promise, its vote at ballot 0, or its top.
        """
        if voted is None or (voted.ballot == FAST and voted.proposal != self.own):
            self._never.add(acceptor)

    def _begin_phase(self, *, is_preparing: bool) -> None:
        self._is_preparing = is_preparing
        self._replied = set()
        self._refused = False
        self._pausing = False

    def _choose(self) -> Outcome[Decision] | None:
        """Propose what a quorum of promises obliges to, or else the own proposal."""
        bound = self.quorums.choose(self._promises)
        if bound is not None:
            return self._begin_phase_2(bound)
        if self.own is None:
            return Done(None)
        if self._allowed:
            return self._begin_phase_2(self.own)
        return self._give_way()

    @property
    def _all_replied(self) -> bool:
        return len(self._replied) == self.quorums.n

    @property
    def _allowed(self) -> bool:
        """Whether the tops allow the own proposal (rule R7)."""
        return self._tops is None or self._tops.allow(self.instance.ver)

    def _give_way(self) -> Pause | None:
        """Pause instead of phase 2, because there may be later versions already.

        One more reply may still allow phase 2. If the own proposal may yet be chosen, the pause is
        for the replies of all acceptors, which may rule that out. After the pause, the appender
        looks for later versions.
        """
        waits = self._pausing and (self.overtaken or self.maybe is not None)
        if waits and not self._all_replied:
            return None
        self.overtaken = True  # unless another reply allows phase 2 in time
        if self._all_replied:
            return Pause(0.0, 0.0)
        self._pausing = True
        if self.maybe is None:
            return Pause(1.0, 1.0)
        self.lost += 1
        return _FOR_ALL

    def _dropped(
        self, acceptor: AcceptorId, reply: Compacted, again: bool
    ) -> Outcome[Decision] | None:
        """Stop proposing here, because an acceptor has dropped the instance (rule R9)."""
        if self._ballot == FAST and not again:
            # This is its answer to the first arrival of the Accept, so it has not voted.
            self._never.add(acceptor)
        if self._tops is None or self.maybe is None:
            return Done(reply)
        first = not self._is_dropped
        self._pausing = self.overtaken = self._is_dropped = True
        return self._look_later(first)

    def _look_later(self, first: bool) -> Pause | None:
        """Pause before the appender looks for later versions.

        Meanwhile, other acceptors may show that the own proposal can no longer be chosen.

        Args:
            first: whether the pause begins now; else it goes on.
        """
        if self.maybe is None or self._all_replied:
            return Pause(0.0, 0.0)
        if not first:
            return None
        return Pause(1.0, 2.0) if self._sent_classic else _FOR_ALL

    def _begin_phase_2(self, proposal: Proposal) -> Accept:
        is_own = self.own is not None and proposal.id == self.own.id
        self._sent_fast |= is_own and self._ballot == FAST
        self._sent_classic |= is_own and self._ballot != FAST
        self.overtaken = False
        self._begin_phase(is_preparing=False)
        append = self._ballot == FAST and self._tops is not None
        self._vote = Vote(self._ballot, proposal)
        return Accept(self.instance, self._ballot, proposal, append)

    def _pause_at_ballot_0(self) -> Pause | None:
        """Pause when a quorum of replies has decided nothing at ballot 0.

        If no acceptor has refused, one more vote may be enough. If some have, the proposer that
        has the votes of a majority goes on at once, and the others give it time.
        """
        if self._pausing and not self._all_replied:
            return None
        self._pausing = True
        if not self._refused:
            return Pause(1.0, 1.0)
        if self.maybe is None and not self._allowed:
            self.overtaken = True  # an append that came too late, and can no longer be chosen
            return Pause(0.0, 0.0)
        self.lost = 1
        own = sum(vote.proposal == self.own for vote in self._votes.values())
        return Pause(0.0, 0.0) if own >= self.quorums.quorum else Pause(1.0, 2.0)

    def _pause(self) -> Pause | None:
        """Pause for a random time, longer after each loss, so that another proposer can finish."""
        if self._pausing:
            return None
        if not self._refused:
            raise ProtocolError("the acceptors contradict what they said before")
        self._pausing = True
        self.lost += 1
        return Pause(0.0, min(2.0 ** min(self.lost, 16), MAX_PAUSE_ROUND_TRIPS))
