"""``fill`` and ``restart``: the background work after filling a cluster, and after a restart.

`fill` writes ascending keys into a new cluster, and scattered keys into another, and measures how
long the members stay busy afterwards. `restart` goes on with the scattered keys. It restarts one
member twice: first the member misses nothing, then it misses ``MISSED`` writes. At last it measures
throughput before a restart, after it, and while the members compare all their keys.

Only public behaviour is observed: the CPU time of the members, their status, and throughput.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import closing
from statistics import median
from typing import Any, Final

import trio

from bench.harness.cluster import Acceptor
from bench.harness.load import Load, run
from bench.harness.usage import cpu_time
from bench.systems.paxoskv import PaxosKVCluster
from bench.workloads.idle import Sample, until_idle
from bench.workloads.keys import key
from paxoskv._base.tasks import map_concurrently
from paxoskv.member.storage.directory import hold_directory
from paxoskv.wire.messages import Cursor

from .growth import until_caught_up, write

ORDERS: Final[dict[str, Callable[[int], str]]] = {"ascending": "{:08x}".format, "scattered": key}
"""The key with each number, for each order of filling."""


MISSED: Final = 10_000
"""How many writes a member misses, unless the cluster has fewer keys."""

CALLERS: Final = 64
"""How many callers write new keys before and after a restart."""

_UNKNOWN: Final = Cursor(0, 2**48, None)


def _cpu(acceptors: Sequence[Acceptor]) -> float:
    return sum(cpu_time(acceptor.process.pid) for acceptor in acceptors)


def _now(acceptors: Sequence[Acceptor]) -> Sample:
    return Sample(trio.current_time(), _cpu(acceptors))


async def _usual_cores(acceptors: Sequence[Acceptor], seconds: float) -> float:
    """Return the median use of the CPU, which leaves out a late checkpoint after the last write."""
    cores = []
    for _ in range(5):
        before = _now(acceptors)
        await trio.sleep(seconds / 5)
        after = _now(acceptors)
        cores.append((after.cpu - before.cpu) / (after.time - before.time))
    return median(cores)


async def measure_fill(acceptors: Sequence[Acceptor], keys: int, order: str) -> dict[str, Any]:
    """Fill a cluster that has just started, and wait until it is idle.

    Returns:
        ``keys`` and ``order``; the ``rate`` in keys per second; the CPU time of the ``members`` per
        key until the last write, in microseconds; and for how many seconds they stay ``busy``
        afterwards, using how many seconds of ``cpu``.
    """
    began = _now(acceptors)
    await write(acceptors, range(keys), ORDERS[order])
    filled = _now(acceptors)
    idle = await until_idle(lambda: _cpu(acceptors))
    return {
        "keys": keys,
        "order": order,
        "rate": keys / (filled.time - began.time),
        "members": (filled.cpu - began.cpu) / keys * 1e6,
        "busy": idle.time - filled.time,
        "cpu": idle.cpu - filled.cpu,
    }


async def measure_restart(acceptors: list[Acceptor], keys: int, seconds: float) -> dict[str, Any]:
    """Stop the last member of an idle cluster cleanly and start it again, twice.

    Args:
        acceptors: the members. The last one is replaced in this list.
        keys: how many scattered keys they have.
        seconds: how long the idle cluster is measured.

    Returns:
        ``keys``, and the cores that the cluster uses when ``idle``. For a member that missed
        nothing: the seconds to ``start``, the seconds for which the cluster is ``busy`` from when
        it listens, and the ``cpu`` seconds of these. For one that ``missed`` so many writes: the
        seconds from when it listens until it has ``caught_up``, ``missed_busy`` and ``missed_cpu``.
    """

    async def restart(missed: range) -> tuple[float, Sample]:
        """Return the seconds that the start takes, and the moment when the member listens."""
        await acceptors[-1].end()
        if missed:
            await write(acceptors, missed)
        began = trio.current_time()
        acceptors[-1] = await acceptors[-1].start_again()
        return trio.current_time() - began, _now(acceptors)

    record = {"keys": keys, "seconds": seconds, "idle": await _usual_cores(acceptors, seconds)}

    start, listening = await restart(range(0))
    idle = await until_idle(lambda: _cpu(acceptors))
    record |= {"start": start, "busy": idle.time - listening.time, "cpu": idle.cpu - listening.cpu}

    missed = range(keys, keys + min(MISSED, keys))
    _, listening = await restart(missed)
    await until_caught_up(acceptors, missed.stop)
    record |= {"missed": len(missed), "caught_up": trio.current_time() - listening.time}
    idle = await until_idle(lambda: _cpu(acceptors))
    return record | {
        "missed_busy": idle.time - listening.time,
        "missed_cpu": idle.cpu - listening.cpu,
    }


async def measure_throughput(acceptors: list[Acceptor], seconds: float) -> dict[str, float]:
    """Measure what a restart, and a full comparison of all keys by all members, cost the writers.

    Args:
        acceptors: the members. They are replaced in this list.
        seconds: how long each throughput is measured.

    Returns:
        The writes per second ``before`` a restart, ``after`` it, and while ``comparing``.
        The last two are also given as ``percent`` and ``comparing_percent`` of the first.
    """
    record: dict[str, float] = {}

    async def measure(phase: str, warm_up: float) -> None:
        load = Load("set", CALLERS, seconds, warm_up=warm_up, name=phase)
        record[phase] = len((await run(PaxosKVCluster(acceptors), load)).completed) / seconds

    # A phase leaves writes for the next one to checkpoint, unless the members were stopped. A long
    # warm-up makes up for that.
    await measure("before", warm_up=seconds / 2)
    await acceptors[-1].end()
    acceptors[-1] = await acceptors[-1].start_again()
    await measure("after", warm_up=0)
    await _restart_without_cursors(acceptors)
    await measure("comparing", warm_up=seconds / 2)
    before = record["before"] or math.nan
    return record | {
        "percent": 100 * record["after"] / before,
        "comparing_percent": 100 * record["comparing"] / before,
    }


async def _restart_without_cursors(acceptors: list[Acceptor]) -> None:
    """Restart all members with cursors that no change log knows, as after it was trimmed."""
    await map_concurrently(Acceptor.end, acceptors)
    for acceptor in acceptors:
        with hold_directory(acceptor.directory) as directory, closing(directory.disk()) as disk:
            keys, _ = disk.open()
            assert keys.log is not None
            keys.log.write_cursors({member.id: _UNKNOWN for member in directory.identity.members})
    for index, acceptor in enumerate(acceptors):
        acceptors[index] = await acceptor.start_again()
