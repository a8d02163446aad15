"""The status of a cluster and of each of its acceptors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from random import Random
from ssl import SSLContext

import trio

from .arguments import check_timeout
from .client.cluster import Cluster
from .client.link import Link
from .identity import parse_addresses
from .paxos.messages import State
from .paxos.requests import STATUS
from .tasks import background_nursery
from .wire.tls import connecting


@dataclass(frozen=True, slots=True)
class AcceptorStatus:
    """The status of one acceptor.

    Attributes:
        address: where the acceptor was looked for.
        acceptor: its identity in hexadecimal; "" if that is not known.
        problem: why it did not answer; "" if it did. The attributes below are set only then.
        round_trip: how long it took to answer, in seconds.
        release: the release of paxoskv that it runs.
        keys: how many keys it knows, not counting those that it has only made promises for.
        size: how much it has on disk, in bytes; 0: it keeps everything in memory.
        unreachable: the addresses of the members that it cannot reach, although they have answered
            this client. Values expire only if some member reaches a quorum.
    """

    address: str
    acceptor: str
    problem: str = ""
    round_trip: float = 0.0
    release: str = ""
    keys: int = 0
    size: int = 0
    unreachable: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The status of a cluster.

    Attributes:
        acceptors: the status of each member, in their order. If the members are not known, there
            is one for each address that was given.
        quorum: how many acceptors must answer for calls to succeed.
        cluster: its identity in hexadecimal; "" if that is not known.
        changing: whether a change of the members has begun, and is not over.
    """

    acceptors: Sequence[AcceptorStatus]
    quorum: int
    cluster: str = ""
    changing: bool = False

    @property
    def available(self) -> bool:
        """Whether a quorum has answered."""
        return sum(not each.problem for each in self.acceptors) >= self.quorum


async def cluster_status(
    addresses: Iterable[str], timeout: float, ssl_context: SSLContext | None = None
) -> ClusterStatus:
    """Ask all acceptors of a cluster for their status.

    Args:
        addresses: ``HOST:PORT`` of one or more of them.
        timeout: seconds to wait for those that are silent. One that refuses the connection, or
            whose name does not exist, is not waited for.
        ssl_context: has the certificates of the client, if the acceptors ask for TLS.

    Raises:
        TypeError, ValueError: an address is malformed, there is none, or the timeout is not above
            zero.
        WrongCluster: the addresses belong to different clusters, and none has most of them.
    """
    parsed, encrypt = parse_addresses(addresses), connecting(ssl_context)
    changed = trio.Event()
    async with background_nursery() as nursery:
        rng = Random()  # noqa: S311 - jitter
        cluster = Cluster(parsed, nursery, rng, lambda: changed.set(), encrypt)
        found: dict[Link, AcceptorStatus] = {}

        async def ask(link: Link) -> None:
            began = trio.current_time()
            state = None
            while state is None and link.greeting is not None and link in cluster.members():
                state = await cluster.ask(link, (STATUS,), epoch=link.greeting.epoch.number)
            if isinstance(state, State):
                took = trio.current_time() - began
                found[link] = AcceptorStatus(
                    str(link.addresses[0]), _identity(link), "", took, *state
                )

        asked: set[Link] = set()
        with trio.move_on_after(check_timeout(timeout)):
            async with trio.open_nursery() as asking:
                # Greetings show further members. Go on until each was asked or proved unreachable.
                while True:
                    for link in cluster.members():
                        if link.up and link not in asked:
                            asked.add(link)
                            asking.start_soon(ask, link)
                    missing = [link for link in cluster.members() if not link.up]
                    may_come = cluster.searching or not all(each.unreachable for each in missing)
                    if cluster.sure and not (missing and may_come):
                        break
                    await changed.wait()
                    changed = trio.Event()
        if dispute := cluster.dispute():
            raise dispute

        answered = [link for link in cluster.members() if link in found and cluster.reached(link)]

        def status_of(link: Link) -> AcceptorStatus:
            if link in answered and link.greeting is not None:
                lost = [each for each in answered if each.acceptor in link.greeting.unreachable]
                return replace(found[link], unreachable=tuple(found[each].address for each in lost))
            return AcceptorStatus(str(link.addresses[0]), _identity(link), cluster.reason(link))

        acceptors = [status_of(link) for link in cluster.members()]
    up = [bytes.fromhex(each.acceptor) for each in acceptors if not each.problem]
    if not cluster.links:
        return ClusterStatus(acceptors, cluster.needed(up))
    return ClusterStatus(
        acceptors, cluster.needed(up), cluster.id.hex(), bool(cluster.epoch.coming)
    )


def _identity(link: Link) -> str:
    return "" if link.acceptor is None else link.acceptor.hex()
