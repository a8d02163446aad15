"""A client that runs on while all members are rolled back (rule R10).

It has cached versions of the discarded history, and may have frames in flight that rest on them. So
no call that it begins after the rollback may succeed, and in the end they raise ``WrongCluster``.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from random import Random
from typing import Self

import trio

from paxoskv import KV, OutcomeLost, Unavailable, WrongCluster

from .clients import PATIENCE
from .cluster import Cluster
from .observer import Observer
from .processes import HERE

ROLLED_BACK, REVERTED = "survivor1", "survivor2"
"""The hosts of the clients that outlive a rollback to stopped copies, and one with memory."""

KEY, COUNTER = "s.value", "s.counter"


class Survivor:
    """The client, which calls all the time. Its caller announces the snapshot and the rollback."""

    def __init__(self, host: str, rng: Random, observer: Observer) -> None:
        self._host, self._rng, self._observer = host, rng, observer
        self._values = count()
        self._first_discarded = math.inf
        self._is_outdated = False  # whether the rollback has happened
        self._is_refused = trio.Event()
        self._written: trio.Event | None = None  # is set by a write that has begun since

    @asynccontextmanager
    async def running(self, cluster: Cluster) -> AsyncIterator[Self]:
        """Run it during a block that has the rollback, and then until it is refused."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run, cluster)
            await self.write()
            yield self
            await self._expect(self._is_refused, "is not refused after a rollback")
            nursery.cancel_scope.cancel()

    async def write(self) -> None:
        """Wait until it has made a new write. Nothing may fail any more."""
        self._written = trio.Event()
        await self._expect(self._written, "cannot write")

    def on_snapshot(self) -> None:
        """Take note that all later writes will be discarded."""
        self._first_discarded = next(self._values)

    def on_rollback(self) -> None:
        """Take note that the members have stopped, and will return from the snapshot."""
        self._is_outdated = True
        self._observer.outlived.add(self._host)

    async def _expect(self, event: trio.Event, problem: str) -> None:
        with trio.move_on_after(3 * PATIENCE):
            await event.wait()
            return
        self._observer.violated(f"{self._host} {problem}")
        await trio.sleep_forever()

    async def _run(self, cluster: Cluster) -> None:
        HERE.set(self._host)
        async with cluster.client(cluster.addresses, PATIENCE, self._rng) as kv:
            while True:
                with suppress(Unavailable, OutcomeLost):
                    await self._call(kv)
                await trio.sleep(self._rng.expovariate(3))

    async def _call(self, kv: KV) -> None:
        is_outdated, written = self._is_outdated, self._written
        is_awaited = written is not None and not written.is_set()
        name = "put" if is_awaited else self._rng.choice(("get", "get", "put", "add"))
        try:
            if name == "get":
                result = await kv.get(KEY)
            elif name == "put":
                result = await kv.put(KEY, next(self._values))
            else:
                result = await kv.add(COUNTER)
        except WrongCluster as error:
            if not self._is_outdated:
                self._observer.violated(f"{self._host} is refused without a rollback: {error}")
            elif "restart the client" in str(error):
                self._is_refused.set()
            return
        if is_outdated:
            is_discarded = name == "get" and result and result.val > self._first_discarded
            what = "a discarded value" if is_discarded else f"a result of its {name}"
            self._observer.violated(
                f"{self._host} has outlived a rollback, and gets {what}: {result}"
            )
        elif is_awaited:
            written.set()
