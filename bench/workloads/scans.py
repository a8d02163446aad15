"""What the scans of a lone caller cost, beside etcd's.

New keys stay in an acceptor's memory until a checkpoint, and a key with one version has a cheaper
form on disk. A scan of fresh keys would therefore flatter paxoskv. So each key is written twice,
and then all members of both systems are stopped cleanly and started again. Both then read the keys
from their stores, whose files are in the page cache.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

import trio

from bench.harness.load import Client, Load, Scan, run
from bench.harness.scans import KEYS_PER_SAMPLE
from bench.harness.usage import cpu_time
from bench.report import Record
from bench.systems import Cluster, System

from .interleaved import Emit, Interleaved

WARM_UP: Final = 0.5
"""Seconds in which scans are not counted yet."""


def scan_loads(scans: Iterable[Scan], clients: Sequence[Client], seconds: float) -> list[Load]:
    """Return the load of each scan, for each client."""
    return [
        Load(scan, seconds=seconds, warm_up=WARM_UP, client=client)
        for scan in scans
        for client in clients
    ]


def net(record: Record, idle_cores: float) -> Record:
    """Return a record without the CPU time that its members would have used anyway.

    It gains ``cpu``, the sum for clients and members. The figures of a scan of all keys become
    those of one key, and lose their latency.
    """
    record = {**record}
    if record["operation"] == "scan-10k-disk":
        del record["median"], record["p99"]
        record["rate"] *= KEYS_PER_SAMPLE
        record["clients"] /= KEYS_PER_SAMPLE
        record["members"] /= KEYS_PER_SAMPLE
    if record["rate"]:
        record["members"] = max(0.0, record["members"] - idle_cores / record["rate"] * 1e6)
    return {**record, "cpu": record["clients"] + record["members"]}


@dataclass(frozen=True)
class Scans(Interleaved):
    """Scans on several systems, whose records are those of :func:`net`."""

    async def _take_turns(self, clusters: Sequence[tuple[System, Cluster]], emit: Emit) -> None:
        # A client writes the keys if they are missing. Let that happen now, unmeasured.
        for system, cluster in clusters:
            load = next(each for each in self.loads if each.client in system.clients)
            await run(cluster, replace(load, seconds=0, warm_up=0))
            await cluster.restart()
        seconds = self.loads[0].seconds
        await trio.sleep(seconds)
        before = {system.name: _cpu(cluster) for system, cluster in clusters}
        await trio.sleep(seconds)
        idle = {each.name: (_cpu(own) - before[each.name]) / seconds for each, own in clusters}
        await super()._take_turns(clusters, lambda each: emit(net(each, idle[each["system"]])))


def _cpu(cluster: Cluster) -> float:
    return sum(map(cpu_time, cluster.pids))
