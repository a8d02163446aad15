"""The workloads of `quick`, `smoke` and `full`, as ``WORKLOADS`` names them for ``--only``.

A workload is a function that plans the parts of :mod:`bench.workloads`, and its docstring says what
it does. Those that need more than a list of loads are described in modules of their own: `stored`,
`growth`, `jobs`, `restart` (with `fill`), `members`, `backup` and `wrappers`.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from bench.harness.cluster import measured_acceptors
from bench.harness.load import FROM_DISK, ORDINARY, Client, Load, Operation, run
from bench.harness.progress import say, shown
from bench.harness.statistics import longest_wait, percentile, summarize
from bench.systems import System
from bench.systems.etcd import Etcd, EtcdCluster, aetcd_missing
from bench.systems.paxoskv import PaxosKV, PaxosKVCluster
from bench.workloads import (
    CONTENDED_WARM_UP,
    LONG_HOLD,
    PROCESSES,
    READ_WARM_UP,
    STALLED,
    Part,
    ordinary,
)
from bench.workloads.idle import IDLE_SECONDS
from bench.workloads.interleaved import CLIENTS, CONNECT, START, Conditions, Emit, Interleaved
from bench.workloads.outage import EVENTS, Outage

from . import restart, stored, wrappers
from .backup import measure_backup
from .growth import measure_growth, write
from .jobs import EtcdQueue, PaxosKVQueue, Queue, measure_jobs
from .members import measure_replacement

LONG_REPETITIONS: Final = 3
"""The most repetitions of a workload that takes minutes."""


@dataclass(frozen=True)
class Scale:
    """How much is measured.

    Attributes:
        peers: which systems besides paxoskv.
        seconds: how long each load of `calls`, `distance`, `degraded` and `tls` is measured.
        repetitions: how often each figure is measured; see also ``long_repetitions``.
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
        published: whether to skip the loads that are also measured elsewhere.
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
    published: bool = False

    @property
    def longer(self) -> float:
        """How long a load with fewer calls per second is measured."""
        return 2.5 * self.seconds

    @property
    def long_repetitions(self) -> int:
        """How often the workloads that take minutes are measured."""
        return min(self.repetitions, LONG_REPETITIONS)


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
            cluster.check()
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
        return 5 * len(self.keys) + max(self.keys) / 3_500

    async def measure(self, emit: Emit) -> None:
        """Measure a cluster for each number of keys."""
        await measure_growth(self.keys, lambda record: emit({"workload": "growth", **record}))


@dataclass(frozen=True)
class Replacement:
    """A member of paxoskv is replaced, after writers were measured for ``before`` seconds."""

    keys: int
    before: float
    repetitions: int

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return self.keys / 14_000 + self.repetitions * (3 + 2.25 * self.before + self.keys / 3_000)

    async def measure(self, emit: Emit) -> None:
        """Measure the command and the writers."""
        async with measured_acceptors() as acceptors:
            await write(acceptors, range(self.keys))
            for _ in range(self.repetitions):
                record = await measure_replacement(acceptors, self.keys, self.before)
                emit({"workload": "members", "system": "paxoskv", **record})


@dataclass(frozen=True)
class Backup:
    """A cluster of paxoskv is backed up and restored."""

    keys: int
    repetitions: int

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return START + self.keys / 14_000 + self.repetitions * (3 + self.keys / 11_000)

    async def measure(self, emit: Emit) -> None:
        """Measure the commands."""
        async with measured_acceptors() as acceptors:
            await write(acceptors, range(self.keys))
            for _ in range(self.repetitions):
                record = await measure_backup(acceptors, self.keys)
                emit({"workload": "backup", "system": "paxoskv", **record})


@dataclass(frozen=True)
class StoredKeys:
    """New clients of paxoskv use keys that the members have only on disk."""

    keys: int
    repetitions: int

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        fills = 2 * (START + IDLE_SECONDS + self.keys / 5_000)
        return START + fills + self.repetitions * self.keys / 10_000

    async def measure(self, emit: Emit) -> None:
        """Measure it in a fresh cluster."""
        common = {"workload": "stored", "system": "paxoskv"}
        async with PaxosKV().start() as cluster:
            await stored.measure_stored(
                cluster, self.keys, self.repetitions, lambda each: emit(common | each)
            )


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
            cluster.check()


@dataclass(frozen=True)
class Filled:
    """A new cluster of paxoskv is filled, and for `restart` a member is then restarted.

    Attributes:
        keys: with how many keys.
        order: in which order: an item of ``restart.ORDERS``.
        workloads: what is reported: `fill`, `restart` or both.
        window: for how many seconds `restart` measures each rate.
    """

    keys: int
    order: str
    workloads: Sequence[str]
    window: float

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        restarts = 5 * self.window + 16 if "restart" in self.workloads else 0
        return START + self.keys / 15_000 + IDLE_SECONDS + restarts

    async def measure(self, emit: Emit) -> None:
        """Measure the fill, and then the restarts of a member."""
        async with measured_acceptors() as acceptors:
            record = await restart.measure_fill(acceptors, self.keys, self.order)
            if "fill" in self.workloads:
                emit({"workload": "fill", "system": "paxoskv", **record})
            if "restart" in self.workloads:
                record = await restart.measure_restart(acceptors, self.keys, self.window)
                record |= await restart.measure_throughput(acceptors, self.window)
                emit({"workload": "restart", "system": "paxoskv", **record})


@dataclass(frozen=True)
class Wrappers:
    """The same call of paxoskv on trio, from threads and from asyncio."""

    repetitions: int

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return 4.0 * self.repetitions

    async def measure(self, emit: Emit) -> None:
        """Measure the CPU time of the client."""
        async with measured_acceptors() as acceptors:
            costs = await trio.to_thread.run_sync(
                wrappers.measure, [each.address for each in acceptors], self.repetitions
            )
        for callers, by_api in costs:
            for api, took in by_api.items():
                load = {"operation": f"get, {api}", "callers": callers}
                numbers = {"clients": took, "more": took - by_api["trio"]}
                emit({"workload": "wrappers", "system": "paxoskv", **load, **numbers})


def _calls(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`calls`: ``set``, ``put`` and ``get`` by few and many callers of one client, and ``first``.

    Each load is short and usually misses the members' checkpoints, so its rate is a peak rate.
    """
    operations: tuple[Operation, ...] = ("set", "put", "get")
    loads = [
        Load(operation, callers, scale.seconds)
        for callers in scale.callers
        for operation in operations
    ]
    loads.append(Load("first", 64, scale.seconds))
    return [Interleaved("calls", _supporting(systems, "put"), loads, scale.repetitions)]


def _duel(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`duel`: callers in up to four processes write one key, each with a client of its own.

    Each replaces the value that it has read, with ``update`` or by compare-and-set. The command
    ``python -m bench duel`` is another benchmark, which compares strategies.
    """
    loads = [
        Load("duel", proposers, scale.longer, min(proposers, PROCESSES), CONTENDED_WARM_UP)
        for proposers in scale.proposers
    ]
    return [Interleaved("duel", _supporting(systems, "duel"), loads, scale.repetitions)]


def _lock(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`lock`: processes contend for ``kv.lock``, etcd's ``concurrency.Mutex``, or kazoo's ``Lock``.

    Each holds the lock, releases it, and requests it again at once. The latency is the time from
    the call that releases it until the next process holds it; if two hold it at once, the run
    fails. One load has a long hold, because etcd is slower for a waiter that has just arrived.
    """
    loads = [Load("lock", callers, scale.longer, callers) for callers in scale.holders]
    loads.append(Load("lock", 2, scale.longer, 2, hold=LONG_HOLD))
    return [Interleaved("lock", _supporting(systems, "lock"), loads, scale.repetitions)]


def _processes(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`processes`: many processes with one caller each, which therefore cannot share rounds.

    etcd is called through aetcd, so that both clients are in Python; only its duel is in Go.
    paxoskv loses here by design. Each call pays for a nursery with a task per acceptor. And each
    put to the shared key needs its own round: if one client combined the puts of others and then
    failed, they could not learn their versions (R7).
    """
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

    def warm_up(operation: Operation, client: Client) -> float:
        return READ_WARM_UP if (operation, client) == ("get", "sync") else CONTENDED_WARM_UP / 2

    loads = [
        Load(operation, number, scale.longer, number, warm_up(operation, client), client=client)
        for operation, client in calls
        if not (missing and client == "aetcd") and not (scale.published and operation == "duel")
    ]
    return [Interleaved("processes", _with_etcd(systems), loads, scale.repetitions)]


def _ordinary(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    clients: list[Client] = ["trio"]
    if missing := aetcd_missing():
        say(missing)
    else:
        clients.append("aetcd")
    named = [call for call in ORDINARY if call in scale.workloads]
    calls = named if named and "ordinary" not in scale.workloads else ORDINARY
    # The calls that read from disk need a restart, so they get separate clusters.
    groups = [[call for call in calls if (call in FROM_DISK) == disk] for disk in (False, True)]
    return [
        ordinary.Costs("ordinary", _with_etcd(systems), loads, scale.repetitions)
        for group in groups
        if (loads := ordinary.loads(group, clients, scale.longer))
    ]


def _set_and_get(callers: int, seconds: float, *etcd_clients: Client) -> list[Load]:
    """Return the loads that write new keys and read known ones, in paxoskv and in etcd."""
    calls: list[tuple[Operation, Client]] = [("set", "trio"), ("get", "trio")]
    for client in etcd_clients:
        calls += ("put", client), ("get", client)
    return [Load(operation, callers, seconds, client=client) for operation, client in calls]


def _distance(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`distance`: the latency of one caller with a delay on every link, also between members.

    The longest delay is measured again with one member down. etcd is called at its leader, which is
    its best case, and at a follower.
    """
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
        for each in ([conditions] if scale.published else [Conditions(), conditions])
    ]


def _tls(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`tls`: ``set`` and ``get`` without TLS, and with mutual TLS on every link."""
    if not shutil.which("openssl"):
        say("tls is skipped: apt-get install openssl")
        return []
    return _against_default("tls", Conditions(tls=True), scale, systems)


def _degraded(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`degraded`: ``set`` and ``get`` with all members up, and with one (not the leader) down."""
    return _against_default("degraded", Conditions(down=True), scale, systems)


def _with_etcd(systems: Sequence[System]) -> list[System]:
    """Return paxoskv and, if it is among the systems, etcd."""
    return [system for system in systems if system.name in CLIENTS]


def _failover(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """`failover`: a member is killed or stopped while callers write separate keys, or one key.

    The ``gap`` is the longest time from then on in which no call completed, and the ``wait`` is the
    same for the unluckiest caller. Both are capped at ``AFTER``.
    """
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
    """`stalls`: sustained throughput and tail latency while many callers write new keys.

    The maximum is the longest time in which a caller completed nothing, so failed calls count too.
    """
    return scale.long_repetitions * [
        Stalls(each, scale.stall_seconds) for each in _with_etcd(systems)
    ]


def _jobs(scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    if missing := aetcd_missing():
        say(missing)
    return scale.long_repetitions * [
        JobQueue(system, max(scale.keys), scale.longer, 2 * scale.window)
        for system in _with_etcd(systems)
        if not (missing and isinstance(system, Etcd))
    ]


def _fill(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    # `restart` fills a cluster with scattered keys anyway, and reports that too.
    orders = ["ascending"] if "restart" in scale.workloads else list(restart.ORDERS)
    return scale.long_repetitions * [
        Filled(max(scale.keys), order, ["fill"], scale.window) for order in orders
    ]


def _restart(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    reported = ["restart", *scale.workloads]
    return scale.long_repetitions * [Filled(max(scale.keys), "scattered", reported, scale.window)]


def _stored(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    return [StoredKeys(min(max(scale.keys), stored.MOST_KEYS), scale.repetitions)]


def _growth(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    return scale.long_repetitions * [Growth(scale.keys)]


def _members(scale: Scale, _: Sequence[System]) -> Sequence[Part]:
    return [Replacement(max(scale.keys), 2 * scale.window, scale.long_repetitions)]


WORKLOADS: Final[dict[str, Callable[[Scale, Sequence[System]], Sequence[Part]]]] = {
    "calls": _calls,
    "duel": _duel,
    "lock": _lock,
    "processes": _processes,
    "ordinary": _ordinary,
    "distance": _distance,
    "tls": _tls,
    "degraded": _degraded,
    "wrappers": lambda scale, _: [Wrappers(max(scale.repetitions, wrappers.MIN_REPETITIONS))],
    "stored": _stored,
    "failover": _failover,
    "stalls": _stalls,
    "jobs": _jobs,
    "fill": _fill,
    "restart": _restart,
    "growth": _growth,
    "members": _members,
    "backup": lambda scale, _: [Backup(max(scale.keys), scale.long_repetitions)],
}
"""For each workload, the function that plans its parts."""
