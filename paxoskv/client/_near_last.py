"""The fast path after a guess: the member that gave the guess votes last.

That member may lag so far that the others have dropped the version, and can no longer say whether
the proposal won there. If it had voted, and another member hung, the outcome would stay unknown.
"""

from __future__ import annotations

import trio

from paxoskv.paxos.messages import AcceptorId, Compacted, Voted

from .fanout import Count, FanOut
from .links.cluster import Cluster
from .links.pending import Frame, Pending


class NearLast:
    """A :class:`.Route` for the fast path after a guess, which serves one request."""

    def __init__(self, near: AcceptorId) -> None:
        self.needs_own_frame = True
        self._near = near

    def suits(self, cluster: Cluster) -> bool:
        """Return whether the route is still unused."""
        return self.needs_own_frame

    def send(self, frame: Frame, cluster: Cluster) -> FanOut:
        """Send a frame to all members but the near one."""
        self.needs_own_frame = False
        return NearLastFanOut(frame, cluster, self._near)


class NearLastFanOut(FanOut):
    """An Accept at ballot 0 that the near member gets only once the rest of a quorum has voted.

    With three members, if the first reply denies a vote, the near member is never asked. Two
    members then have no vote for the proposal, which rules it out (rule R7), even if the third one
    hangs. A Compacted in reply to a resent frame denies nothing.
    """

    __slots__ = ("_ask_near", "_near", "_refusals_left", "_votes_left")

    def __init__(self, frame: Frame, cluster: Cluster, near: AcceptorId) -> None:
        self._frame, self.links, self._near = frame, cluster.links, near
        self._ask_near, quorums = trio.Event(), cluster.quorums
        self._votes_left, self._refusals_left = quorums.quorum - 1, quorums.n - quorums.obliging
        self.outstanding = {
            acceptor: Pending(frame, waits=False) if acceptor == near else link.ask(frame)
            for acceptor, link in self.links.items()
        }

    def goes_on_after(self, response: Pending) -> bool:
        """Count a response, and return False if the near member should never be asked."""
        if type(response.last_reply) is Voted:
            self._votes_left -= 1
        elif not (response.resent and type(response.last_reply) is Compacted):
            self._refusals_left -= 1
        if self._votes_left == 0:
            self._ask_near.set()
        return self._ask_near.is_set() or self._refusals_left > 0

    def links_changed(self) -> None:
        """Ask the near member now if too few others are left to cast the missing votes."""
        if sum(self.links[each].up for each in self.outstanding) <= self._votes_left:
            self._ask_near.set()

    @trio.lowlevel.enable_ki_protection
    async def _wait_for(self, acceptor: AcceptorId, count: Count) -> None:
        if acceptor == self._near:
            await self._ask_near.wait()
            # If the round has ended meanwhile, its call may rely on this member having no vote.
            await trio.lowlevel.checkpoint_if_cancelled()
            self.outstanding[acceptor] = self.links[acceptor].ask(self._frame)
        await super()._wait_for(acceptor, count)
