"""Lets ``get_many`` notice a purge beside members of 0.16.0, whose pages say nothing about any."""

from __future__ import annotations

from paxoskv.client.client import Client
from paxoskv.errors import Denied
from paxoskv.paxos.messages import PURGES
from paxoskv.paxos.operation import next_version
from paxoskv.wire.greeting import HIGHEST


async def unreported_purges(client: Client) -> frozenset[object]:
    """Return what :attr:`.Page.purges` may lack for the pages that have been read so far.

    One member of this release in each quorum suffices. Otherwise the step of the cluster's latest
    purge must do. A limited certificate cannot read that, so it always expects a purge.
    """
    links = client.cluster.links.items()
    old = {id_ for id_, link in links if link.greeting and link.greeting.protocol < HIGHEST}
    if not client.cluster.quorums.reached(old):
        return frozenset()
    try:
        return frozenset([next_version(await client.get(PURGES))])
    except Denied:
        return frozenset([object()])
