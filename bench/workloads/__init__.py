"""The workloads. Each plans its parts, which are then measured one after the other.

A part emits records. A record has the workload, the system, the parameters, and the figures.

The workloads that need more than a load have modules of their own: `growth`, `jobs`, `restart`,
`members`, `backup`, `wrappers` and `metrics`.
"""

from __future__ import annotations

import shutil
import signal
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, replace
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, Protocol, TypeAlias

import trio

from ..harness import certificates
from ..harness.cluster import acceptor_processes
from ..harness.load import HOLD, Client, Load, Operation, run
from ..harness.progress import say, shown
from ..harness.statistics import (
    fairness,
    handoffs,
    longest_gap,
    longest_wait,
    percentile,
    summarize,
)
from ..systems import Cluster, System
from ..systems.etcd import Etcd, EtcdCluster, aetcd_missing
from ..systems.paxoskv import PaxosKV, PaxosKVCluster
from . import restart, wrappers
from .backup import measure_backup
from .growth import measure_growth
from .jobs import EtcdQueue, PaxosKVQueue, Queue, measure_jobs
from .members import measure_replacement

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

LONG_HOLD: Final = 0.15
"""A hold time, in seconds, that exceeds the 100 ms at which etcd serves new watches."""

CONTENDED_WARM_UP: Final = 1.0
"""The warm-up of callers that write one key, in seconds: their wait queue has to form first."""

WRITERS: Final = 16
"""How many callers write through an outage."""

PROCESSES: Final = 4
"""The most client processes of a duel, which share the callers."""

BEFORE: Final = 1.0
"""Seconds that writers are measured before a member is killed or stopped."""

AFTER: Final = 3.0
"""Seconds that they are measured from then on. A longer gap is capped at this."""

STALLED: Final = 64
"""How many callers write new keys while stalls are measured."""

EVENTS: Final = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}
"""What happens to a member, and the signal that does it."""

_names: Final = count()


@dataclass(frozen=True)
class Scale:
    """How much is measured.

    Attributes:
        peers: which systems besides paxoskv.
        seconds: how long each load of `calls` is measured; those of `duel` and `lock` take longer.
        repetitions: how often each figure in these, `failover` and `restart` is measured.
        callers: the numbers of callers, in `calls`.
        proposers: the numbers of callers that write one key, in `duel`.
        holders: the numbers of callers that want one lock, in `lock`.
        keys: the numbers of keys, in `growth`; other workloads take the highest.
        stall_seconds: how long `stalls` writes.
        processes: the number of client processes, in `processes`.
        delays_ms: the one-way delays, in `distance`.
        window: the seconds of each rate in `restart`. Twice as many are the wait in `jobs`, and the
            baseline in `members`.
        workloads: all workloads of this run, so that they can share a cluster.
    """

    peers: tuple[str, ...] = ("etcd", "ZooKeeper", "PySyncObj", "echo")
    seconds: float = 0.8
    repetitions: int = 5
    callers: tuple[int, ...] = (1, 8, 64, 256)
    proposers: tuple[int, ...] = (1, 4, 16, 32)
    holders: tuple[int, ...] = (2, 8)
    keys: tuple[int, ...] = (10_000, 100_000, 1_000_000)
    stall_seconds: float = 120.0
    processes: int = 16
    delays_ms: tuple[int, ...] = (1, 20)
    window: float = 10.0
    workloads: tuple[str, ...] = ()


class Part(Protocol):
    """A part of a workload."""

    @property
    def seconds(self) -> float:
        """About how long it takes."""

    async def measure(self, emit: Emit) -> None:
        """Measure it."""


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
                follower = cluster.processes[leader - 1]
                follower.kill()
                await follower.wait()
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


@dataclass(frozen=True)
class Outage:
    """A member is killed or stopped while callers write.

    Attributes:
        system: the system.
        event: what happens: an item of ``EVENTS``.
        operation: ``put``: each caller writes keys of its own; ``duel``: all write one key.
        member: the number of the member. In a system with a leader, it is always the leader.
    """

    system: System
    event: str
    operation: Operation
    member: int

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return START + CONNECT + CONTENDED_WARM_UP + BEFORE + AFTER

    @property
    def _who(self) -> str:
        if self.system.has_leader:
            return "the leader"
        return f"member {self.member + 1}" if self.operation == "duel" else "a member"

    async def measure(self, emit: Emit) -> None:
        """Measure it in a fresh cluster."""
        happened = 0.0
        async with self.system.start() as cluster:
            member = await cluster.leader() if self.system.has_leader else self.member

            async def fail() -> None:
                nonlocal happened
                await trio.sleep(BEFORE)
                happened = time.time()
                cluster.processes[member].send_signal(EVENTS[self.event])

            processes = PROCESSES if self.operation == "duel" else 1
            load = Load(self.operation, WRITERS, BEFORE + AFTER, processes, CONTENDED_WARM_UP)
            measured = await run(cluster, load, fail)
        completed = measured.completed
        emit(
            {
                "workload": "failover",
                "system": self.system.name,
                "operation": self.operation,
                "event": self.event,
                "member": self._who,
                "gap": longest_gap(completed, happened, measured.ended) * 1e3,
                "wait": longest_wait(measured, happened) * 1e3,
                "before": sum(at < happened for at in completed) / BEFORE,
                "after": sum(at > measured.ended - 1 for at in completed),
                "errors": measured.errors,
            }
        )


@dataclass(frozen=True)
class Stalls:
    """Many callers write new keys for long enough that the members take checkpoints."""

    system: System
    seconds: float

    async def measure(self, emit: Emit) -> None:
        """Measure sustained throughput and tail latency."""
        operation: Operation = "set" if "set" in self.system.operations else "put"
        load = Load(operation, STALLED, self.seconds)
        began = trio.current_time()

        def progress() -> str:
            return f"stalls: {trio.current_time() - began:.0f} of {self.seconds:.0f} s"

        async with self.system.start() as cluster, shown(progress):
            measured = await run(cluster, load)
        emit(
            {
                "workload": "stalls",
                "system": self.system.name,
                "operation": operation,
                "callers": load.callers,
                "seconds": load.seconds,
                **summarize(measured),
                "p999": percentile(measured.took, 99.9) * 1e3,
                "longest": longest_wait(measured, measured.began) * 1e3,
            }
        )


@dataclass(frozen=True)
class Growth:
    """Clusters of paxoskv with few and with many keys."""

    keys: Sequence[int]

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return 10 * len(self.keys) + max(self.keys) / 3_000

    async def measure(self, emit: Emit) -> None:
        """Measure a cluster for each number of keys."""
        await measure_growth(self.keys, lambda record: emit({"workload": "growth", **record}))


@dataclass(frozen=True)
class Replacement:
    """A member of paxoskv is replaced, after writers were measured for ``before`` seconds."""

    keys: int
    before: float

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return 4 * self.before + self.keys / 1_800

    async def measure(self, emit: Emit) -> None:
        """Measure the command and the writers."""
        record = await measure_replacement(self.keys, self.before)
        emit({"workload": "members", "system": "paxoskv", **record})


@dataclass(frozen=True)
class Backup:
    """A cluster of paxoskv is backed up and restored."""

    keys: int

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return 10 + self.keys / 4_000

    async def measure(self, emit: Emit) -> None:
        """Measure the commands."""
        emit({"workload": "backup", "system": "paxoskv", **await measure_backup(self.keys)})


@dataclass(frozen=True)
class JobQueue:
    """A few live keys among many deleted ones are listed."""

    system: System
    deleted: int
    each: float
    wait: float

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return START + self.deleted / 8_000 + self.wait + 4 * (self.each + CONNECT)

    async def measure(self, emit: Emit) -> None:
        """Measure it in a fresh cluster."""
        common = {"workload": "jobs", "system": self.system.name}
        async with self.system.start() as cluster:
            queue: Queue
            if isinstance(cluster, EtcdCluster):
                queue = EtcdQueue(cluster.client_urls[await cluster.leader()])
            else:
                assert isinstance(cluster, PaxosKVCluster)
                queue = PaxosKVQueue(cluster.addresses)
            await measure_jobs(
                cluster, queue, self.deleted, self.each, self.wait, lambda each: emit(common | each)
            )


@dataclass(frozen=True)
class Filled:
    """A new cluster of paxoskv is filled.

    Attributes:
        keys: with how many keys.
        order: in which order: an item of ``restart.ORDERS``.
        workloads: what is reported: `fill`, `restart` or both.
        window: for how many seconds `restart` measures each rate.
        repetitions: how often it measures each throughput.
    """

    keys: int
    order: str
    workloads: Sequence[str]
    window: float
    repetitions: int = 1

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        each = 4 * self.window + 12
        restarts = self.window + 15 + self.repetitions * each if "restart" in self.workloads else 0
        return START + self.keys / 20_000 + restart.IDLE_SECONDS + restarts

    async def measure(self, emit: Emit) -> None:
        """Measure the fill, and then the restarts of a member."""
        async with acceptor_processes() as acceptors:
            record = await restart.measure_fill(acceptors, self.keys, self.order)
            if "fill" in self.workloads:
                emit({"workload": "fill", "system": "paxoskv", **record})
            if "restart" in self.workloads:
                record = await restart.measure_restart(acceptors, self.keys, self.window)
                record |= await restart.measure_throughput(acceptors, self.window, self.repetitions)
                emit({"workload": "restart", "system": "paxoskv", **record})


class Wrappers:
    """The same call of paxoskv on trio, from threads and from asyncio."""

    seconds = 12.0

    async def measure(self, emit: Emit) -> None:
        """Measure the CPU time of the client."""
        async with acceptor_processes() as acceptors:
            costs = await trio.to_thread.run_sync(
                wrappers.measure, [each.address for each in acceptors]
            )
        on_trio = {cost.callers: cost.microseconds for cost in costs if cost.api == "trio"}
        for api, callers, took in costs:
            load = {"operation": f"get, {api}", "callers": callers}
            numbers = {"clients": took, "more": took - on_trio[callers]}
            emit({"workload": "wrappers", "system": "paxoskv", **load, **numbers})


def _calls(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    operations: tuple[Operation, ...] = ("set", "put", "get")
    loads = [
        Load(operation, callers, scale.seconds)
        for callers in scale.callers
        for operation in operations
    ]
    loads.append(Load("first", 64, scale.seconds))
    return [Interleaved("calls", _supporting(systems, "put"), loads, scale.repetitions)]


def _duel(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    loads = [
        Load("duel", proposers, 2.5 * scale.seconds, min(proposers, PROCESSES), CONTENDED_WARM_UP)
        for proposers in scale.proposers
    ]
    return [Interleaved("duel", _supporting(systems, "duel"), loads, scale.repetitions)]


def _lock(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    loads = [Load("lock", callers, 2.5 * scale.seconds, callers) for callers in scale.holders]
    loads.append(Load("lock", 2, 2.5 * scale.seconds, 2, hold=LONG_HOLD))
    return [Interleaved("lock", _supporting(systems, "lock"), loads, scale.repetitions)]


def _processes(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    calls: list[tuple[Operation, Client]] = [
        ("duel", "trio"),
        ("duel", "go"),
        ("set", "trio"),
        ("set", "sync"),
        ("put", "aetcd"),
        ("get", "trio"),
        ("get", "sync"),
        ("get", "aetcd"),
        ("overwrite", "trio"),
        ("overwrite", "aetcd"),
    ]
    if missing := aetcd_missing():
        say(missing)
    number = scale.processes
    loads = [
        Load(operation, number, 2.5 * scale.seconds, number, CONTENDED_WARM_UP / 2, client=client)
        for operation, client in calls
        if not (missing and client == "aetcd")
    ]
    return [Interleaved("processes", _with_etcd(systems), loads, scale.repetitions)]


def _set_and_get(callers: int, seconds: float, *etcd_clients: Client) -> list[Load]:
    """Return the loads that write new keys and read known ones, in paxoskv and in etcd."""
    calls: list[tuple[Operation, Client]] = [("set", "trio"), ("get", "trio")]
    for client in etcd_clients:
        calls += ("put", client), ("get", client)
    return [Load(operation, callers, seconds, client=client) for operation, client in calls]


def _distance(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    loads = _set_and_get(1, scale.seconds, "leader", "follower")
    conditions = [Conditions(delay) for delay in scale.delays_ms]
    conditions.append(Conditions(max(scale.delays_ms), down=True))
    return [
        Interleaved("distance", _with_etcd(systems), loads, scale.repetitions, each)
        for each in conditions
    ]


def _against_default(
    workload: str, conditions: Conditions, scale: Scale, systems: Sequence[System]
) -> Sequence[Part]:
    """Return the same loads under the default conditions and under the given ones."""
    loads = [load for callers in (1, 64) for load in _set_and_get(callers, scale.seconds, "go")]
    return [
        Interleaved(workload, _with_etcd(systems), loads, scale.repetitions, each)
        for each in (Conditions(), conditions)
    ]


def _tls(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    if not shutil.which("openssl"):
        say("tls is skipped: apt-get install openssl")
        return []
    return _against_default("tls", Conditions(tls=True), scale, systems)


def _degraded(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    return _against_default("degraded", Conditions(down=True), scale, systems)


def _with_etcd(systems: Sequence[System]) -> list[System]:
    """Return paxoskv and, if it is among the systems, etcd."""
    return [system for system in systems if system.name in CLIENTS]


def _failover(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    outages: list[Part] = []
    for repetition in range(scale.repetitions):
        for event in EVENTS:
            for system in _supporting(systems, "duel"):
                # With separate keys, all members are alike. For a shared key, one member hosts
                # the wait queue, so each fails in turn.
                outages.append(Outage(system, event, "put", repetition % 3))
                members = 1 if system.has_leader else 3
                outages += [Outage(system, event, "duel", member) for member in range(members)]
    return outages


def _supporting(systems: Sequence[System], operation: Operation) -> list[System]:
    """Return the systems that support an operation."""
    return [system for system in systems if operation in system.operations]


def _stalls(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    return [Stalls(system, scale.stall_seconds) for system in _with_etcd(systems)]


def _jobs(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    if missing := aetcd_missing():
        say(missing)
    return [
        JobQueue(system, max(scale.keys), 2.5 * scale.seconds, 2 * scale.window)
        for system in _with_etcd(systems)
        if not (missing and isinstance(system, Etcd))
    ]


def _fill(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    # `restart` fills a cluster with scattered keys anyway, and reports that too.
    orders = ["ascending"] if "restart" in scale.workloads else list(restart.ORDERS)
    return [Filled(max(scale.keys), order, ["fill"], scale.window) for order in orders]


def _restart(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    reported = ["restart", *scale.workloads]
    return [Filled(max(scale.keys), "scattered", reported, scale.window, scale.repetitions)]


def _growth(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    return [Growth(scale.keys)]


WORKLOADS: Final[dict[str, Callable[[Scale, Sequence[System]], Sequence[Part]]]] = {
    "calls": _calls,
    "duel": _duel,
    "lock": _lock,
    "processes": _processes,
    "distance": _distance,
    "tls": _tls,
    "degraded": _degraded,
    "wrappers": lambda _scale, _systems: [Wrappers()],
    "failover": _failover,
    "stalls": _stalls,
    "jobs": _jobs,
    "fill": _fill,
    "restart": _restart,
    "growth": _growth,
    "members": lambda scale, _: [Replacement(max(scale.keys), 2 * scale.window)],
    "backup": lambda scale, _: [Backup(max(scale.keys))],
}
"""Returns the parts of each workload."""
