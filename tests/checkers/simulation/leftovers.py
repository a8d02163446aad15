"""What earlier programs have left behind, for copies and purges to get through."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from random import Random

import trio

from bench.harness.simulated import replaced
from paxoskv import Unavailable
from paxoskv.client.client import Client, open_client
from paxoskv.limits import MAX_PAGE_BYTES
from paxoskv.member.storage import purging as stored_purging
from paxoskv.paxos import keyspace, purging
from paxoskv.paxos.eras import ballots_of
from paxoskv.paxos.messages import Ballot, Instance, Prepare
from paxoskv.values import encode_value
from tests.checkers.chaos.purges import JOBS

from .cluster import Cluster
from .processes import HERE

HOST = "l1"

KEYS, VERSIONS = 6, 3
"""So many keys are written so often, and then never again. They fill several pages of a copy."""


@contextmanager
def small_pages(rng: Random) -> Iterator[None]:
    """Let a few of these keys fill a page of runs, or a step of a purge."""
    with (
        replaced(keyspace, "MAX_COLUMN_KEYS", VERSIONS + 1),
        replaced(keyspace, "MAX_PAGE_BYTES", rng.choice((20, MAX_PAGE_BYTES, MAX_PAGE_BYTES))),
        replaced(purging, "MAX_STEP_KEYS", 3),
        replaced(stored_purging, "MAX_STEP_KEYS", 3),
    ):
        yield


async def leave(cluster: Cluster, rng: Random, seconds: float) -> None:
    """Write keys that then stay quiet, and leave promises for other keys at single members."""
    HERE.set(HOST)
    addresses = tuple(each.address for each in cluster.members)
    with trio.move_on_after(seconds):
        async with open_client(addresses, 2.0, rng) as client:
            await client.cluster.known()
            for number in range(KEYS):
                epoch, links = client.cluster.epoch.number, [*client.cluster.links.values()]
                ballot = Ballot(ballots_of(epoch).start, client.cluster.me)
                prepare = Prepare(Instance(f"{JOBS}0/{number}", 0), ballot)
                await client.cluster.ask(rng.choice(links), [prepare], epoch, timeout=0.1)
            async with trio.open_nursery() as nursery:
                for number in range(KEYS):
                    nursery.start_soon(_write, client, f"{JOBS}quiet/{number}")


async def _write(client: Client, key: str) -> None:
    for ver in range(VERSIONS):
        with suppress(Unavailable):
            await client.decide("set", key, ver, encode_value(ver))
