"""``ordinary``: what the everyday calls of a lone caller cost, beside etcd's.

:data:`..harness.load.Ordinary` lists the calls. The cost is the CPU time of clients and members,
because that depends least on what else the machine does. What idle members use is subtracted. The
cost of a watch is its latency.

New keys stay in an acceptor's memory until a checkpoint, and a key with one version has a cheaper
form on disk. A scan of fresh keys would therefore flatter paxoskv. For the calls *from disk*, each
key is written twice, and then all members of both systems are stopped cleanly and started again.
Both then read the keys from their stores, whose files are in the page cache.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

import trio

from bench.harness.load import FROM_DISK, READING, Client, Load, Ordinary, run
from bench.harness.ordinary import KEYS_PER_SAMPLE
from bench.harness.usage import cpu_time
from bench.systems import Cluster, System

from .interleaved import Emit, Interleaved, Record, supports

PROCESSES: Final = {"put-shared": 4, "watch-1": 2}
"""The number of client processes of the calls that have more than one."""

WARM_UP: Final = 0.5
"""Seconds in which a watch starts, and caches become as stale as they will stay."""


def loads(calls: Iterable[Ordinary], clients: Sequence[Client], seconds: float) -> list[Load]:
    """Return the load of each call, for each client."""
    return [
        Load(call, PROCESSES.get(call, 1), seconds, PROCESSES.get(call, 1), WARM_UP, client=client)
        for call in calls
        for client in clients
    ]


def net(record: Record, idle_cores: float) -> Record:
    """Return a record without the CPU time that its members would have used anyway.

    It gains ``cpu``, the sum for clients and members. The figures of a scan of all keys become
    those of one key, and lose their latency.
    """
    record = {**record}
    if record["operation"].startswith("scan-10k"):
        del record["median"], record["p99"]
        record["rate"] *= KEYS_PER_SAMPLE
        record["clients"] /= KEYS_PER_SAMPLE
        record["members"] /= KEYS_PER_SAMPLE
    if record["rate"]:
        record["members"] = max(0.0, record["members"] - idle_cores / record["rate"] * 1e6)
    return {**record, "cpu": record["clients"] + record["members"]}


@dataclass(frozen=True)
class Costs(Interleaved):
    """Ordinary calls on several systems, whose records are those of :func:`net`."""

    @property
    def seconds(self) -> float:
        """About how long it takes."""
        return (
            super().seconds
            + (12 if self.loads[0].operation in FROM_DISK else 3)
            + 2 * self.loads[0].seconds
        )

    async def _take_turns(self, clusters: Sequence[tuple[System, Cluster]], emit: Emit) -> None:
        # A reading client writes the keys if they are missing. Let that happen now, unmeasured.
        for system, cluster in clusters:
            for load in self.loads:
                if load.operation in READING and supports(system, load):
                    await run(cluster, replace(load, seconds=0, warm_up=0))
                    if load.operation in FROM_DISK:
                        await cluster.restart()
                    break
        seconds = self.loads[0].seconds
        await trio.sleep(seconds)
        before = {system.name: _cpu(cluster) for system, cluster in clusters}
        await trio.sleep(seconds)
        idle = {each.name: (_cpu(own) - before[each.name]) / seconds for each, own in clusters}
        await super()._take_turns(clusters, lambda each: emit(net(each, idle[each["system"]])))


def _cpu(cluster: Cluster) -> float:
    return sum(map(cpu_time, cluster.pids))
