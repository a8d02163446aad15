"""Clients with limited certificates: two that only read, and a writer that uses high ballots."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from random import Random

import trio

from paxoskv import Unavailable
from paxoskv._base.rights import Rights
from paxoskv.client.client import open_client
from paxoskv.limits import ERA_BALLOTS
from paxoskv.paxos import ballots
from paxoskv.paxos.eras import ballots_of
from paxoskv.paxos.messages import Ballot, Instance, Prepare
from tests.checkers.chaos.workload import HOT, READS, Workload
from tests.checkers.linearizability.history import Recorder

from . import backups
from .clients import COLD
from .cluster import Cluster
from .network import Network
from .processes import HERE
from .seams import replaced

READERS = "r1", "r2"
LEAPER = "r3"


@contextmanager
def limiting(network: Network, writers: Sequence[str], rng: Random) -> Iterator[None]:
    """Limit these writers, the readers, the watchers and the backups. Leave few leaps room."""
    network.rights = dict.fromkeys([*READERS, "w1", "w2", "w3", backups.HOST], Rights(read=("",)))
    network.rights |= dict.fromkeys([*writers, LEAPER], Rights(("",), (*HOT, *COLD)))
    with replaced(ballots, "MAX_LEAPS", rng.choice((2, ballots.MAX_LEAPS))):
        yield


async def read(
    host: str, cluster: Cluster, recorder: Recorder, key: Callable[[], str], rng: Random
) -> None:
    """Read the keys that others write, until cancelled."""
    HERE.set(host)
    workload = Workload(recorder, host, rng, lambda: rng.choice([key(), key(), *COLD]), READS)
    async with cluster.client(cluster.addresses, 2.0, rng) as workload.kv:
        while True:
            await workload.step()
            await trio.sleep(rng.expovariate(20))


async def leap(cluster: Cluster, key: Callable[[], str], rng: Random) -> None:
    """Let some members promise high ballots for the next versions of keys, until cancelled."""
    HERE.set(LEAPER)
    async with open_client(tuple(each.address for each in cluster.members), 2.0, rng) as client:
        while True:
            await trio.sleep(rng.expovariate(5))
            with suppress(Unavailable):
                name = rng.choice([key(), *COLD])
                latest = await client.glance(name)
                instance = Instance(name, latest[0] + 1 if latest else 0)
                epoch, links = client.cluster.epoch.number, [*client.cluster.links.values()]
                n = ballots_of(epoch).start + rng.randrange(ERA_BALLOTS * 7 // 8)
                prepare = Prepare(instance, Ballot(n, client.cluster.me))
                for link in rng.sample(links, rng.randint(1, len(links))):
                    await client.cluster.ask(link, [prepare], epoch, timeout=0.1)
