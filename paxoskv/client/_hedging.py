"""Hedged requests: ask one quorum first, and the other acceptors only if that quorum is late.

A round usually asks every acceptor at once, so that a slow one delays nothing. For most requests,
the replies beyond the quorum cost little. But for a page of a scan, each acceptor reads and sends
up to a thousand keys. With three members, asking only two saves a third of their CPU time.

The price is a delay if one of the two hangs. For example, with a delay of 20 ms, A and B are asked
at once, and C after 20 ms. No request is withdrawn or repeated, and any quorum ends the round. So
if A and B are merely sending a large page over a slow network, hedging delays nothing. C is asked
early if any link changes its state, because A or B may be gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import trio

from paxoskv.paxos.messages import AcceptorId
from paxoskv.paxos.quorums import Quorums

from .fanout import Count, FanOut
from .links.cluster import Cluster
from .links.link import Link
from .links.pending import Frame, Pending


class Hedge(NamedTuple):
    """Whom to ask first, and when to ask the others.

    Attributes:
        first: the acceptors that are asked at once.
        quorums: those of the epoch in which these acceptors are a quorum.
        delay: after how many seconds, at the latest, the others are asked.
        is_strict: whether a reply from the others would be costly, and not just superfluous. The
            request then gets a frame of its own, and the hedge holds until a link has failed.
    """

    first: frozenset[AcceptorId]
    quorums: Quorums
    delay: float
    is_strict: bool = False

    def suits(self, cluster: Cluster) -> bool:
        """Return whether the first acceptors are still a quorum, and are likely to respond."""
        links = (cluster.links[acceptor] for acceptor in self.first)
        return self.quorums is cluster.quorums and all(
            not link.failed if self.is_strict else link.responsive for link in links
        )


class HedgedFanOut(FanOut):
    """One frame, sent to a quorum at once, and to the other acceptors after a delay."""

    __slots__ = ("_ask_all", "_hedge")

    def __init__(self, frame: Frame, links: Mapping[AcceptorId, Link], hedge: Hedge) -> None:
        self._frame, self.links, self._hedge = frame, links, hedge
        self._ask_all = trio.Event()
        self.outstanding = {
            acceptor: link.ask(frame) if acceptor in hedge.first else Pending(frame, waits=False)
            for acceptor, link in links.items()
        }

    def links_changed(self, cluster: Cluster) -> None:
        """End the delay now, because the first quorum may be gone. A strict hedge checks that."""
        if not (self._hedge.is_strict and self._hedge.suits(cluster)):
            self._ask_all.set()

    @trio.lowlevel.enable_ki_protection
    async def _wait_for(self, acceptor: AcceptorId, count: Count) -> None:
        if acceptor not in self._hedge.first:
            with trio.move_on_after(self._hedge.delay):
                await self._ask_all.wait()
            self.outstanding[acceptor] = self.links[acceptor].ask(self._frame)
        await super()._wait_for(acceptor, count)
