"""The clients of a run with locks: they hold one lock, keep values, close, and are killed."""

from __future__ import annotations

import math
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from itertools import count
from random import Random

import trio

from paxoskv import KV, open_kv
from paxoskv.limits import LEASE_BYTES
from paxoskv.values import to_entry
from tests.checkers.chaos.holder import LOCK, Holder
from tests.checkers.chaos.keys import PERMITS, SEMAPHORE
from tests.checkers.chaos.purges import JOBS
from tests.checkers.chaos.tenants import NAMESPACE
from tests.checkers.linearizability.history import Event
from tests.checkers.linearizability.holds import (
    Version,
    check_holds,
    check_permits,
    check_versions,
    holds,
)

from .clients import PATIENCE
from .cluster import Cluster
from .network import Network
from .observer import RESERVED, Observer
from .processes import HERE, Processes

TTLS = 0.5, 1.0, 3.0
"""In seconds. Many faults last longer than these, and many do not."""

SHORT_BLOCKS = [([1.0], 0.02), ([3.0], 0.01)]
SCENES = [(TTLS, 1.0), (TTLS, 1.0), *SHORT_BLOCKS]
"""The ttls and the pace of all holders. Short blocks with equal ttls pass the lock on by offers."""


class Holders:
    """The hosts on which holders run. How they behave is drawn from the seed.

    Args:
        rng: draws everything.
        cluster: the acceptors.
        network: the network that connects the holders.
        processes: has their clocks, and stops them.
        all_calls: see :class:`.Holder`.

    Attributes:
        hosts: the hosts that are alive. Each process has one of its own.
        events: those of all blocks.
    """

    LETTER = "h"
    """How the names of the hosts begin."""

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        processes: Processes,
        *,
        all_calls: bool = False,
    ) -> None:
        self.hosts: list[str] = []
        self.events: list[Event] = []
        self._rng = rng
        self._cluster = cluster
        self._network = network
        self._processes = processes
        self._all_calls = all_calls
        self._names = (f"{self.LETTER}{number}" for number in count(1))
        self._timeout = rng.choice((0.1, 0.5, 5.0, math.inf))
        self._ttls, self._pace = rng.choice(SCENES)

    async def run(self, nursery: trio.Nursery, until: float) -> None:
        """Start processes in a nursery, kill and replace them until a time, and then kill all."""
        await self._replace(nursery, until)
        self.kill_all()

    def kill_all(self) -> None:
        """Kill the processes that are alive."""
        for host in [*self.hosts]:
            self._kill(host)

    async def hold_once(self, nursery: trio.Nursery) -> None:
        """Run one more process, until it has held something. Call this when nothing fails any more.

        Its timeout and its ttl are long enough for the slowest network.
        """
        self._timeout, self._ttls = PATIENCE, TTLS[-1:]
        self.hosts.append(host := next(self._names))
        nursery.start_soon(self._live, host)
        with trio.move_on_after(5 * PATIENCE):
            while not self.events:  # noqa: ASYNC110 - nothing announces it
                await trio.sleep(1)
        self._kill(host)

    async def _replace(self, nursery: trio.Nursery, until: float) -> None:
        rng = self._rng
        many, pause = rng.choice((2, 3, 4)), rng.choice((1.0, 3.0, 100.0))
        with trio.move_on_at(until):
            while True:
                while len(self.hosts) < many:
                    self.hosts.append(next(self._names))
                    nursery.start_soon(self._live, self.hosts[-1])
                await trio.sleep(rng.expovariate(1.0) * pause)
                self._kill(rng.choice(self.hosts))

    def _kill(self, host: str) -> None:
        self._network.trace.note(host, "is killed")
        self.hosts.remove(host)
        self._processes.kill(host)
        self._network.kill(host, power=self._rng.random() < 0.5)

    async def _live(self, host: str) -> None:
        async def work(holder: Holder) -> None:
            while True:
                await holder.step(rng, self._ttls)

        def connect() -> AbstractAsyncContextManager[KV]:
            return open_kv(self._cluster.addresses, timeout=self._timeout, rng=rng)

        HERE.set(host)
        rng = Random(self._rng.random())
        async with connect() as kv, trio.open_nursery() as nursery:
            holder = Holder(kv, host, trio.current_time, self._processes.skew(host), self._write)
            holder.connect, holder.pace = connect, self._pace
            holder.all_calls = self._all_calls
            in_view = replace(holder, kv=kv.with_timeout(0.3))
            for each in (holder, holder, in_view)[: rng.choice((1, 2, 3))]:
                nursery.start_soon(work, each)

    def _write(self, event: Event) -> None:
        self.events.append(event)
        self._network.trace.note(event["who"], "holds", event)

    def count_handoffs(self, observer: Observer) -> int:
        """Return how many blocks began with an offer that a previous holder had installed."""

        def queue_at(ver: int) -> list[bytes]:
            chosen = observer.chosen.get((LOCK, ver))
            return (chosen and to_entry(LOCK, ver, chosen.proposal.value).val) or []

        def is_handoff(ver: int) -> bool:
            first, *_ = queue_at(ver)
            lease = observer.chosen[LOCK, ver].proposal.value[:LEASE_BYTES]
            return first.endswith(lease) and first in queue_at(ver - 1)

        return sum(is_handoff(hold.token) for hold in holds(self.events) if hold.key == LOCK)

    def check(self, observer: Observer) -> list[str]:
        """Return what is wrong, once all that the holders left behind must have expired."""
        keys: dict[str, list[Version]] = {}
        for (key, ver), chosen in sorted(observer.chosen.items()):
            if key in RESERVED or key.startswith((JOBS, NAMESPACE)):
                continue
            queue = to_entry(key, ver, chosen.proposal.value).val or []
            versions = keys.setdefault(key, [])
            skipped = ver - len(versions)  # by a purge
            versions += [Version(chosen.time, queue)] * (skipped + 1)
        found = holds(self.events)
        return [
            *check_holds(found),
            *check_permits(found, SEMAPHORE, PERMITS),
            *check_versions(found, keys),
        ]
