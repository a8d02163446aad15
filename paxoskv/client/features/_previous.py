"""What features need beside members of 0.16.0, which lack Recall and say nothing about purges."""

from __future__ import annotations

from paxoskv.client.client import Client
from paxoskv.client.links.link import Link
from paxoskv.errors import Denied, ProtocolError
from paxoskv.paxos.messages import PURGES, AcceptorId
from paxoskv.paxos.operation import next_version
from paxoskv.wire.greeting import HIGHEST


def demand_recall(client: Client) -> None:
    """Raise ``ProtocolError`` if a member is known to run 0.16.0."""
    if old := ", ".join(str(link.reached) for link in _old_links(client).values()):
        raise ProtocolError(
            f"a watch with `every` needs all members upgraded, and these run 0.16.0: {old} "
            "(see docs/upgrade.md)"
        )


def _old_links(client: Client) -> dict[AcceptorId, Link]:
    links = client.cluster.links.items()
    return {id_: link for id_, link in links if link.greeting and link.greeting.protocol < HIGHEST}


async def unreported_purges(client: Client) -> frozenset[object]:
    """Return what :attr:`.Page.purges` may lack for the pages that have been read so far.

    One member of this release in each quorum suffices. Otherwise the step of the cluster's latest
    purge must do. A limited certificate cannot read that, so it always expects a purge.
    """
    if not client.cluster.quorums.reached(_old_links(client)):
        return frozenset()
    try:
        return frozenset([next_version(await client.get(PURGES))])
    except Denied:
        return frozenset([object()])
