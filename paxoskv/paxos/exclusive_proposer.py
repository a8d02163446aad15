"""The proposer of an exclusive set: it must know whether its own proposal was chosen (rule R11).

If the version turns out to be dropped, the acceptors may have forgotten who has won it. The
set then knows that it has lost only if it can rule its proposal out. For a plain proposal at ballot
0, that takes replies from all acceptors, because one vote is enough for another proposer to adopt
it. An append is adopted only if rule R4 requires that, so two of three acceptors can rule it out
(rule R7). The first Accept is therefore marked as an append.

An acceptor that has dropped the version cannot say whether it voted for an earlier copy of a
request. So unless it names the winner, its reply to a resent append rules nothing out.

The mark only adds a reason to refuse. After a refusal the two phases follow, without the mark, so
an unused version below the latest one can still be written.
"""

from __future__ import annotations

from .messages import FAST, Accept, Proposal
from .operation import WAIT_FOR_ALL, Done, Outcome
from .proposer import Decision, Proposer


class ExclusiveProposer(Proposer):
    """A :class:`~.proposer.Proposer` that appends on the fast path.

    It may take the fast path only for version 0, or if the previous version is chosen: a put does
    not finish a vote for an append, so such a vote above a gap would block it.
    """

    @property
    def _votes_to_be_adopted(self) -> int:
        return self.quorums.obliging

    def _accept(self, proposal: Proposal) -> Accept:
        return super()._accept(proposal)._replace(append=self._ballot == FAST)

    def _on_undecided(self) -> Outcome[Decision] | None:
        """Once the version is dropped, wait for the replies that may rule the append out."""
        if self._dropped is None or (self._ballot != FAST and self.maybe is not None):
            return super()._on_undecided()
        if self.maybe is None or self._all_replied:
            return Done(self._dropped)
        return WAIT_FOR_ALL if self.quorums.reached(self.replied) else None
