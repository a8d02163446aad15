"""``growth``: how time, disk space and memory grow with the number of keys.

There is a cluster of paxoskv for each number. Many callers write new keys. One acceptor is killed
and misses the last tenth of them; then it restarts and catches up. Then new clients read keys one
by one, and scan all keys. Before half of the reads, the store's tables are loaded into the page
cache; before the others they are evicted, which works only on Linux. Disk space and memory are
measured just before the kill. The newest keys add nothing on disk, because they are still in the
journal, whose size is fixed. Ten million keys take an hour a run, and 6 GB on disk.

The clusters take turns in ``STEPS`` steps, so that a change in the machine's speed affects all of
them equally. That penalizes the smallest, whose steps last only a few rounds. Only one client is
active at a time. It runs in this process, which is otherwise idle.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import pairwise
from operator import length_hint
from pathlib import Path
from statistics import fmean
from typing import Any, Final, TypeAlias

import trio

from bench.harness.cluster import Acceptor, measured_acceptors
from bench.harness.progress import shown
from bench.harness.usage import disk, memory, usage
from bench.workloads.keys import TIMEOUT, for_each, key
from paxoskv import KV, open_kv
from paxoskv.status import cluster_status

VALUE: Final = b"v" * 100
"""What each key holds."""


READ: Final = 100_000
"""The most keys that are read one by one."""

MISSED: Final = 0.1
"""The share of the keys that are written while an acceptor is dead."""


STEPS: Final = 10
"""In how many steps each cluster writes, reads and scans."""

_Parts: TypeAlias = AsyncGenerator[None, None]
"""Work that yields after each of its parts."""


async def measure_growth(sizes: Sequence[int], emit: Callable[[dict[str, Any]], None]) -> None:
    """Measure clusters with several numbers of keys, and emit a record for each.

    A record has ``keys`` and, in keys per second: ``written``, ``first`` (read by a client that has
    neither read nor written them), ``uncached`` (the same, but with no table in the page
    cache), ``scanned``, ``started`` (an acceptor, after a kill -9), and ``caught_up`` (of those
    that it missed). ``start`` is how many seconds that start took.
    ``on_disk`` and ``in_memory`` are the MiB of a member. ``disk`` and ``memory`` are the bytes for
    each key, without what a member has before the first. ``peak`` is the most MiB that any member
    had in memory. ``processor`` is the CPU time of client and members per new key, in µs.

    Args:
        sizes: the numbers of keys, in ascending order.
        emit: takes the records, at the end.
    """
    async with AsyncExitStack() as stack:
        clusters = [
            _Cluster(await stack.enter_async_context(measured_acceptors()), keys) for keys in sizes
        ]
        await _interleave("write", clusters, _Cluster.write)
        for cluster in clusters:
            await cluster.lose_one()
        await _interleave("read", clusters, _Cluster.read)
        await _interleave("scan", clusters, _Cluster.scan)
        for cluster in clusters:
            peak = max(memory(each.process.pid, peak=True) for each in cluster.acceptors)
            emit({**cluster.record, "peak": peak / 2**20})


async def _interleave(
    what: str, clusters: Sequence[_Cluster], work: Callable[[_Cluster, KV], _Parts]
) -> None:
    """Let each cluster do the next part of its work, ``STEPS`` times. Each has a new client."""
    step = 0
    async with AsyncExitStack() as stack:
        works = []
        for cluster in clusters:
            kv = await stack.enter_async_context(_client(cluster.acceptors))
            works.append(await stack.enter_async_context(aclosing(work(cluster, kv))))
        async with shown(lambda: f"growth: {what}: {step} of {STEPS} steps"):
            while step <= STEPS:  # in the extra step, each records its figures
                for parts in works:
                    await anext(parts, None)
                step += 1


class _Cluster:
    """A cluster that is filled with a number of keys, and the ``record`` of its figures so far."""

    def __init__(self, acceptors: list[Acceptor], keys: int) -> None:
        self.acceptors = acceptors
        self.record: dict[str, Any] = {"keys": keys}
        self._keys = keys
        self._early = keys - math.ceil(keys * MISSED)  # written while all acceptors run

    async def write(self, kv: KV) -> _Parts:
        """Write the keys that no acceptor misses."""
        pids = [acceptor.process.pid for acceptor in self.acceptors], [os.getpid()]
        empty_disk, empty_memory = _size(self.acceptors)
        took = cpu = 0.0
        for part in _parts(range(self._early)):
            before = usage(*pids)
            took += await for_each(iter(part), partial(_set, kv))
            used = usage(*pids) - before
            cpu += used.members + used.clients
            yield
        on_disk, in_memory = _size(self.acceptors)
        self.record |= {
            "written": self._early / took,
            "processor": cpu / self._early * 1e6,
            "disk": (on_disk - empty_disk) / self._early,
            "memory": (in_memory - empty_memory) / self._early,
            "on_disk": on_disk / 2**20,
            "in_memory": in_memory / 2**20,
        }

    async def lose_one(self) -> None:
        """Kill an acceptor, write the other keys, and let it start and catch up."""
        acceptors, missed = self.acceptors, range(self._early, self._keys)
        await acceptors[-1].kill()
        await write(acceptors, missed)
        began = trio.current_time()
        acceptors[-1] = await acceptors[-1].start_again()
        started = trio.current_time()
        await until_caught_up(acceptors, self._keys)
        self.record |= {
            "caught_up": len(missed) / (trio.current_time() - started),
            "started": self._early / (started - began),
            "start": started - began,
        }

    async def read(self, kv: KV) -> _Parts:
        """Read keys one by one, with all tables in the page cache, and with none."""
        numbers = range(0, self._keys, math.ceil(self._keys / READ))
        halves = {"first": numbers[::2], "uncached": numbers[1::2]}
        took = dict.fromkeys(halves, 0.0)
        for step in range(STEPS):
            for case, half in halves.items():
                for each in self.acceptors:
                    await trio.to_thread.run_sync(_cache_tables, each.directory, case == "first")
                took[case] += await for_each(iter(_parts(half)[step]), partial(get, kv))
            yield
        self.record |= {case: len(half) / took[case] for case, half in halves.items()}

    async def scan(self, kv: KV) -> _Parts:
        """Scan all keys."""
        entries = kv.scan()
        took, found = 0.0, 0
        for part in _parts(range(self._keys + 1)):  # the last step finds the end
            began = trio.current_time()
            for _ in part:
                found += await anext(entries, None) is not None
            took += trio.current_time() - began
            yield
        if found != self._keys:
            raise RuntimeError(f"{self._keys} keys were written, and a scan shows {found}")
        self.record["scanned"] = found / took


def _parts(numbers: range) -> list[range]:
    ends = [len(numbers) * step // STEPS for step in range(STEPS + 1)]
    return [numbers[start:end] for start, end in pairwise(ends)]


def _cache_tables(directory: Path, cached: bool) -> None:
    """Bring the tables of an acceptor into the page cache, or remove them from it."""
    for path in directory.rglob("*.sst"):
        with suppress(FileNotFoundError), path.open("rb") as table:  # a compaction may remove it
            if cached:
                table.read()
            elif sys.platform == "linux":
                os.posix_fadvise(table.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _size(acceptors: Sequence[Acceptor]) -> tuple[float, float]:
    """Return how many bytes on disk and in memory an acceptor has, on average."""
    return (
        fmean(disk(acceptor.directory) for acceptor in acceptors),
        fmean(memory(acceptor.process.pid) for acceptor in acceptors),
    )


@asynccontextmanager
async def _client(acceptors: Sequence[Acceptor]) -> AsyncIterator[KV]:
    """Open a connected client with an empty cache."""
    async with open_kv(_addresses(acceptors), timeout=TIMEOUT) as kv:
        await kv.get("nobody writes this")
        yield kv


async def write(
    acceptors: Sequence[Acceptor], numbers: range, name: Callable[[int], str] = key
) -> None:
    """Write new keys. ``name`` returns the key with a number."""
    left = iter(numbers)

    def progress() -> str:
        return f"write: {len(numbers) - length_hint(left):,} of {len(numbers):,} keys"

    async with _client(acceptors) as kv, shown(progress):
        await for_each(left, partial(_set, kv, name=name))


async def _set(kv: KV, number: int, name: Callable[[int], str] = key) -> None:
    await kv.set(name(number), 0, VALUE)


async def get(kv: KV, number: int) -> None:
    """Read the key with a number, and raise :exc:`RuntimeError` if it has no value."""
    if await kv.get(key(number)) is None:
        raise RuntimeError(f"{key(number)!r} was written, and is not there")


async def until_caught_up(acceptors: Sequence[Acceptor], keys: int) -> None:
    """Wait until the last acceptor has this many keys."""
    known = 0
    began = trio.current_time()
    async with shown(lambda: f"catch-up: {known:,} of {keys:,} keys known"):
        while known < keys:
            status = await cluster_status(_addresses(acceptors), TIMEOUT)
            known = status.acceptors[-1].keys
            # Polling costs the acceptors CPU time, so back off during a long catch-up.
            await trio.sleep(0.01 + (trio.current_time() - began) / 100)


def _addresses(acceptors: Sequence[Acceptor]) -> list[str]:
    return [acceptor.address for acceptor in acceptors]
