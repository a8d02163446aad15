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
from typing import Any, Final, TypeAlias

import trio

from bench.harness import certificates
from bench.harness.load import HOLD, Client, Load, run
from bench.harness.statistics import fairness, handoffs, summarize
from bench.systems import Cluster, System
from bench.systems.etcd import Etcd
from bench.systems.paxoskv import PaxosKV

Record: TypeAlias = dict[str, Any]
Emit: TypeAlias = Callable[[Record], None]
"""Receives each record as soon as it is measured."""

START: Final = 1.5
"""About how many seconds a cluster takes to start."""

CONNECT: Final = 0.4
PER_PROCESS: Final = 0.12
"""About how many seconds a load takes to start and to end, and each of its processes adds."""

CLIENTS: Final[dict[str, tuple[Client, ...]]] = {
    "paxoskv": ("trio", "sync"),
    "etcd": ("go", "leader", "follower", "aetcd"),
}
"""The clients of the systems that have several."""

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
            if self.tls or self.delay_ms:
                assert isinstance(system, PaxosKV | Etcd)
                starting = system.start(delay=self.delay_ms / 1e3, certificates=directory)
                cluster: Cluster = await stack.enter_async_context(starting)
            else:
                cluster = await stack.enter_async_context(system.start())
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

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        each = [
            CONNECT + PER_PROCESS * load.processes + load.warm_up + load.seconds
            for load in self.loads
            for system in self.systems
            if supports(system, load)
        ]
        return START * len(self.systems) + self.repetitions * sum(each)

    async def measure(self, emit: Emit) -> None:
        """Measure each load on each system that supports it, and repeat all of this."""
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
                    if supports(system, load):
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
        if load.client in ("leader", "follower", "aetcd") and not self.conditions.down:
            await cluster.leader()  # it may have changed
        measured = await run(cluster, replace(load, name=f"{self.workload}{next(_names)}"))
        cluster.check()
        if load.operation == "lock":
            measured = handoffs(measured)
        record = self.describe(load) | summarize(measured)
        if load.operation in ("duel", "lock"):
            record["fairness"] = fairness(measured)
        return record


def supports(system: System, load: Load) -> bool:
    """Return whether a system has the operation and the client of a load."""
    clients = "", *CLIENTS.get(system.name, ())
    return load.operation in system.operations and load.client in clients
