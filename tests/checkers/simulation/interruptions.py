"""Writers that are interrupted while a majority stays up. Each must learn its outcome.

A *visitor* writes a key once. At about that time it pauses, loses its connections, or finds them
dead. Meanwhile a *rival* writes the key so often that the members drop the visitor's version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from itertools import count, product
from random import Random

import trio

from paxoskv.client.rounds._commits import COMMIT_DELAY
from tests.checkers.linearizability.history import Event, Recorder

from .cluster import Cluster
from .network import Network, Stream
from .observer import Observer
from .outcomes import Outcomes, Writer
from .processes import HERE, Processes

SIZES = 3, 5
"""How many members there may be."""

CALLS = "put", "update", "add", "create", "set", "count"
"""The writes that must learn their outcome. A count is a loop of ``get`` and repeated ``set``."""

PAIRS = 3
"""How many visits there are at a time, each with hosts of its own."""


class Interruptions:
    """The hosts of the writers, and what happens to them.

    Args:
        rng: draws everything.
        write: records the events of the calls.
        counts: counts the interruptions, and how the writes end.
    """

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        processes: Processes,
        observer: Observer,
        write: Callable[[Event], object],
        counts: Counter[str],
    ) -> None:
        self._rng = rng
        self._cluster = cluster
        self._network = network
        self._processes = processes
        self._observer = observer
        self._write = write
        self._counts = counts
        self._outcomes = Outcomes(observer, counts)
        self._keys = (f"k{number}" for number in count())
        names = [machine.name for machine in cluster.members]
        is_any_down = not all(machine.is_started for machine in cluster.members)
        self._minority = [] if is_any_down else rng.sample(names, rng.choice((0, len(names) // 2)))

    async def run(self, until: float) -> None:
        """Let visits begin until a time. Then check what their writers were told."""
        async with trio.open_nursery() as nursery:
            for pair in range(PAIRS):
                nursery.start_soon(self._keep_visiting, [f"c{pair}a", f"c{pair}b"], until)
        if not self._observer.violations:  # an unknown outcome would be reported as untrue too
            self._outcomes.check()

    async def _keep_visiting(self, hosts: list[str], until: float) -> None:
        async with AsyncExitStack() as stack:
            writers = [await self._open(host, stack) for host in hosts]
            HERE.set("")  # this task goes on while a writer is stopped
            while True:
                await self._visit(*self._rng.sample(writers, 2))
                if trio.current_time() >= until:
                    break

    async def _open(self, host: str, stack: AsyncExitStack) -> Writer:
        HERE.set(host)
        rng, cluster, network = self._rng, self._cluster, self._network
        network.distances[host] = rng.choice((0.0, 0.0, 0.015, 0.04))
        timeout = rng.choice((0.5, 5.0, 5.0)) + network.farthest
        kv = await stack.enter_async_context(
            cluster.client(cluster.addresses, timeout, Random(rng.random()))
        )
        recorder = Recorder(host, self._observer.order.__next__, self._write)
        writer = Writer(host, kv, recorder, self._outcomes, rng)
        for _ in range(3):  # so that it knows its distances
            await writer.write("put", host)
        return writer

    async def _visit(self, visitor: Writer, rival: Writer) -> None:
        """Interrupt one write. Its key is new, so neither client knows of a contention."""
        rng, key, call = self._rng, next(self._keys), self._rng.choice(CALLS)
        special = {"add": ["add"], "count": ["count"], "create": ["create", "delete"]}
        calls = special.get(call, ["put", "update", "set"])
        enough = max(self._cluster.keep) + 2  # versions to drop the visitor's
        loses_notice = rng.choice((0, 1, None, None, None))  # after which of the rival's writes

        async def overtake(versions: int) -> None:
            for number in range(versions):
                await rival.write(calls[number % 2] if call == "create" else rng.choice(calls), key)
                if number == loses_notice:
                    await self._lose_notice(rival.host)

        if rng.random() < 0.8:  # then the visitor may have cached a version
            await rng.choice((visitor, rival)).write(calls[0], key)
        await overtake(rng.choice((0, 0, 1, enough)))
        await trio.sleep(rng.choice((0.0, 0.2)))
        fault = rng.choice((self._pause, self._pause, self._reset, self._reset, self._forget))
        self._counts[fault.__name__.strip("_")] += 1
        async with trio.open_nursery() as nursery:
            if self._minority and rng.random() < 0.5:
                nursery.start_soon(self._cut_off, rng.choice((visitor, rival)).host)
            for _ in range(rng.randrange(3) if call == "count" else 0):  # these make equal sets
                nursery.start_soon(visitor.write, call, key)
            if fault == self._forget:
                await fault(visitor.host)
                nursery.start_soon(visitor.write, call, key)
            else:
                nursery.start_soon(visitor.write, call, key)
                await trio.sleep(rng.uniform(0, 3) * self._round_trip(visitor.host))
                nursery.start_soon(fault, visitor.host)
            nursery.start_soon(overtake, enough)
            if rng.random() < 0.2:  # the members may then hear late, or never, what it has won
                await trio.sleep(rng.uniform(0, enough) * self._round_trip(rival.host))
                await rng.choice((self._pause, self._reset))(rival.host)

    def _round_trip(self, host: str) -> float:
        """Return about how long a host waits for the nearest majority."""
        network, members = self._network, self._cluster.members
        distance = sorted(network.distance(host, each.name) for each in members)[len(members) // 2]
        sync_time = members[0].disk.sync_time
        return 2 * (distance + network.fair.latency) + network.fair.jitter + sync_time

    def _streams(self, host: str) -> list[Stream]:
        return [each for each in self._network.streams() if each.host == host]

    async def _pause(self, host: str) -> None:
        self._network.trace.note(host, "is stopped")
        self._processes.stop(host)
        try:
            await trio.sleep(self._rng.choice((0.1, 1.0, 2.0)))
        finally:  # or an error in another task could never end the run
            self._processes.go_on(host)

    async def _reset(self, host: str) -> None:
        """Break a host's connections. What it has sent may arrive, but no answer does."""
        streams = self._streams(host)
        for stream in streams:
            stream.incoming.sever()
        await trio.sleep(self._rng.choice((0.0, 0.1, 1.0)) * self._rng.random())
        for stream in streams:
            stream.break_off()
            stream.lose()

    async def _lose_notice(self, host: str) -> None:
        """Break a host's connections while they carry the commit notice of its last write."""
        streams = self._streams(host)
        for stream in streams:
            stream.outgoing.sever()
        await trio.sleep(2 * COMMIT_DELAY)
        for stream in streams:
            stream.break_off()
            stream.lose()

    async def _forget(self, host: str) -> None:
        """Let a NAT gateway forget an idle host's connections. It resets them, or stays silent."""
        await trio.sleep(self._rng.choice((0.1, 1.0)))
        is_silent = self._rng.random() < 0.3
        for stream in self._streams(host):
            stream.incoming.source.die(silently=True)
            if is_silent:
                stream.outgoing.sever()

    async def _cut_off(self, host: str) -> None:
        """Let a minority of the members reach neither a host nor the other members for a while."""
        others = [host, *(name for name in self._cluster.machines if name not in self._minority)]
        paths = [*product(self._minority, others), *product(others, self._minority)]
        for path in paths:
            self._network.block(*path)
        await trio.sleep(1.5 * self._rng.random())
        for path in paths:
            self._network.unblock(*path)
