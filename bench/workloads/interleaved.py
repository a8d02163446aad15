"""Loads on several systems, whose clusters run at the same time and are measured in turn.

A machine's speed changes from minute to minute. So each load runs on every system before the next
load begins, and such a change affects all systems alike. The price is that the idle clusters use a
little CPU time meanwhile. All repetitions share the clusters.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, replace
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TypeAlias

import trio

from bench.harness import certificates
from bench.harness.load import HOLD, Load, run
from bench.harness.statistics import handoffs, summarize
from bench.report import Record
from bench.systems import Cluster, System

Emit: TypeAlias = Callable[[Record], None]
"""Receives each record as soon as it is measured."""

_names: Final = count()


@dataclass(frozen=True)
class Conditions:
    """How a cluster differs from the default.

    Attributes:
        delay_ms: the one-way delay on every link.
        tls: whether every link uses mutual TLS.
        down: whether one member is down. It is not the leader.
    """

    delay_ms: int = 0
    tls: bool = False
    down: bool = False

    @asynccontextmanager
    async def start(self, system: System) -> AsyncIterator[Cluster]:
        """Run a cluster under these conditions, for an ``async with`` block."""
        async with AsyncExitStack() as stack:
            directory = None
            if self.tls:
                directory = Path(stack.enter_context(TemporaryDirectory()))
                await trio.to_thread.run_sync(certificates.create, directory)
            starting = system.start(delay=self.delay_ms / 1e3, certificates=directory)
            cluster = await stack.enter_async_context(starting)
            if self.down:
                leader = await cluster.leader() if system.has_leader else 0
                await cluster.kill(leader - 1)
            yield cluster


@dataclass(frozen=True)
class Interleaved:
    """Loads on several systems, whose clusters run at the same time and are measured in turn."""

    workload: str
    systems: Sequence[System]
    loads: Sequence[Load]
    repetitions: int
    conditions: Conditions = Conditions()

    async def measure(self, emit: Emit) -> None:
        """Measure each load on each system that has its client, and repeat all of this."""
        async with AsyncExitStack() as stack:
            clusters = [
                (system, await stack.enter_async_context(self.conditions.start(system)))
                for system in self.systems
            ]
            await self._take_turns(clusters, emit)

    async def _take_turns(self, clusters: Sequence[tuple[System, Cluster]], emit: Emit) -> None:
        for _ in range(self.repetitions):
            for load in self.loads:
                for system, cluster in clusters:
                    if load.client in system.clients:
                        emit({"system": system.name, **await self._measure(cluster, load)})

    def describe(self, load: Load) -> Record:
        """Return the fields that identify the records of a load."""
        variant = {
            "client": load.client,
            "hold_ms": load.hold != HOLD and round(load.hold * 1e3),
            **asdict(self.conditions),
        }
        return {
            "workload": self.workload,
            "operation": load.operation,
            "callers": load.callers,
            **{name: value for name, value in variant.items() if value},
        }

    async def _measure(self, cluster: Cluster, load: Load) -> Record:
        if load.client in ("leader", "aetcd") and not self.conditions.down:
            await cluster.leader()  # it may have changed
        measured = await run(cluster, replace(load, name=f"{self.workload}{next(_names)}"))
        cluster.check()
        if load.operation == "lock":
            measured = handoffs(measured)
        return self.describe(load) | summarize(measured)
