"""Distant clients share writes to one counter, while a near client resets it above a gap.

The concurrent additions of a client share one version. Each must still be newer than all that was
chosen before it began (rule R7), or it has counted on from before a reset, and is lost. The
linear checker allows only one writer of a version, so the observer checks these calls.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, suppress
from itertools import count
from random import Random

import trio

from paxoskv import KV, Compacted, Unavailable, VersionTaken
from paxoskv.values import decode_value
from tests.checkers.linearizability.history import Attempt, Entry, Operation, Outcome

from .checks import check_calls
from .cluster import Cluster
from .contention import NEARBY
from .network import Network
from .observer import Observer
from .processes import HERE

KEY, RESETTER, WRITERS = "k", "c0", ("c1", "c2", "c3", "c4")

STEP = 10**6
"""Every write but an addition begins at a new multiple of this. So each total has one version."""


class Resets:
    """Ends one of three members for good, runs the clients, and checks their calls."""

    def __init__(self, rng: Random, cluster: Cluster, network: Network, observer: Observer) -> None:
        self._rng, self._cluster, self._observer = rng, cluster, observer
        self._distance = rng.choice((0.005, 0.01, 0.02))
        network.distances |= dict.fromkeys(WRITERS, self._distance)
        network.fair = network.weather = NEARBY  # with spikes, writers seldom queue in good order
        cluster.scrap(rng.choice(cluster.members), power=rng.random() < 0.5)
        self._calls: list[Operation] = []
        self._values = count(STEP, STEP)
        self._writers = trio.lowlevel.ParkingLot()  # between two calls

    async def run(self) -> None:
        """Call until cancelled."""
        async with trio.open_nursery() as nursery:
            for host in WRITERS:
                nursery.start_soon(self._write, host)
            async with self._open(RESETTER, courtesy=False) as kv:
                while True:
                    await trio.sleep(self._rng.uniform(10, 40) * self._distance)
                    await self._call(kv, "set")
                    self._writers.unpark_all()  # a call that begins now is the likeliest to miss it

    def _open(self, host: str, **options: bool) -> AbstractAsyncContextManager[KV]:
        HERE.set(host)
        return self._cluster.client(self._cluster.addresses, 5.0, self._rng, **options)

    async def _write(self, host: str) -> None:
        async with self._open(host) as kv, trio.open_nursery() as nursery:
            while True:
                with trio.move_on_after(self._rng.uniform(0, 4) * self._distance):
                    await self._writers.park()
                (name,) = self._rng.choices(("add", "put", "update"), (60, 1, 1))
                nursery.start_soon(self._call, kv, name)

    async def _call(self, kv: KV, name: str) -> None:
        order, value = self._observer.order, next(self._values)
        call = Operation(HERE.get(), len(self._calls), name, KEY, next(order), val=value)
        self._calls.append(call)

        def replace(base: object) -> int:
            call.attempts.append(Attempt(base, value))
            return value

        with suppress(Unavailable, VersionTaken, Compacted):
            if name == "add":
                call.val = await kv.add(KEY)
            elif name == "set":
                call.ver = max((ver for _, ver in self._observer.chosen), default=0) + 100
                call.entries = [await kv.set(KEY, call.ver, value)]
            else:
                write = kv.put(KEY, value) if name == "put" else kv.update(KEY, replace)
                call.entries = [await write]
            call.ended, call.outcome = next(order), Outcome.OK

    def check(self) -> Iterator[str]:
        """Yield what is wrong."""
        return check_counter(self._calls, self._observer)


def check_counter(calls: list[Operation], observer: Observer) -> Iterator[str]:
    """Yield what is wrong with the calls of ``KEY``.

    An addition's entry is the version that has reached its total.
    """
    chosen = {ver: each for (key, ver), each in observer.chosen.items() if key == KEY}
    values = {ver: decode_value(each.proposal.value) for ver, each in chosen.items()}
    versions = {
        total: Entry(KEY, ver, value)
        for ver, value in values.items()
        for total in range(max(values.get(ver - 1, 0), value - value % STEP) + 1, value + 1)
    }
    additions = [each for each in calls if each.call == "add"]
    if len(versions) > len(additions):
        yield f"{len(additions)} additions have counted {len(versions)} times"
    for call in additions:
        if call.outcome is Outcome.OK and call.val in versions:
            call.entries = [versions.pop(call.val)]
        elif call.outcome is Outcome.OK:
            yield f"the total {call.val} is in no version, or was told twice: {call}"
    yield from check_calls(calls, observer)
