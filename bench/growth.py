"""How time and memory grow with the number of keys.

There is a cluster of paxoskv for each number. They take turns, so that a machine whose speed
changes in the course of an hour is equally fast for all.

Only one client works at a time, and it runs here: the harness has nothing else to do meanwhile.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import pairwise
from operator import length_hint
from pathlib import Path
from statistics import fmean
from typing import Any, Final, TypeAlias

import trio

from paxoskv import KV, open_kv
from paxoskv.status import cluster_status

from .cluster import Acceptor, acceptor_processes
from .progress import shown
from .usage import disk, memory, usage

VALUE: Final = b"v" * 100
"""What each key holds."""

CALLERS: Final = 256
"""How many callers write and read."""

READ: Final = 100_000
"""The most keys that are read one by one."""

MISSED: Final = 0.1
"""The share of the keys that are written while an acceptor is dead."""

TIMEOUT: Final = 600.0
"""Seconds that a call may take. A stall shall show in the figures, and not end the measurement."""

TURNS: Final = 10
"""In how many parts each cluster writes, reads and scans."""

_Parts: TypeAlias = AsyncGenerator[None, None]
"""Work that yields after each of its parts."""


def key(number: int) -> str:
    """Return the name of a key. Names of successive numbers are far apart in order."""
    return f"{number * 2_654_435_761 % 2**32:08x}"  # an odd factor: all names differ


async def measure_growth(sizes: Sequence[int], tell: Callable[[dict[str, Any]], None]) -> None:
    """Measure clusters with several numbers of keys, and tell a record for each.

    A record has ``keys`` and, in keys per second: ``written``, ``first`` (read by a client that has
    neither read nor written them), ``uncached`` (the same, but the system has no table in its
    cache), ``scanned``, ``started`` (an acceptor, after a kill -9), and ``caught_up`` (of those
    that it missed). ``start`` is how many seconds that start took.
    ``on_disk`` and ``in_memory`` are the MiB of a member. ``disk`` and ``memory`` are the bytes for
    each key, without what a member has before the first. ``peak`` is the most MiB that any member
    had in memory. ``processor`` is the time of client and members for a new key, in microseconds.

    Args:
        sizes: the numbers of keys, in rising order.
        tell: takes the records, at the end.
    """
    async with AsyncExitStack() as stack:
        clusters = [
            _Cluster(await stack.enter_async_context(acceptor_processes()), keys) for keys in sizes
        ]
        await _in_turns("write", clusters, _Cluster.write)
        for cluster in clusters:
            await cluster.lose_one()
        await _in_turns("read", clusters, _Cluster.read)
        await _in_turns("scan", clusters, _Cluster.scan)
        for cluster in clusters:
            peak = max(memory(each.process.pid, peak=True) for each in cluster.acceptors)
            tell({**cluster.record, "peak": peak / 2**20})


async def _in_turns(
    what: str, clusters: Sequence[_Cluster], work: Callable[[_Cluster, KV], _Parts]
) -> None:
    """Let each cluster do the next part of its work, ``TURNS`` times. Each has a new client."""
    turn = 0
    async with AsyncExitStack() as stack:
        works = []
        for cluster in clusters:
            kv = await stack.enter_async_context(_client(cluster.acceptors))
            works.append(await stack.enter_async_context(aclosing(work(cluster, kv))))
        async with shown(lambda: f"growth: {what}: {turn} of {TURNS} turns"):
            while turn <= TURNS:  # in one more, each notes its figures
                for parts in works:
                    await anext(parts, None)
                turn += 1


class _Cluster:
    """A cluster that gets so many keys, and the ``record`` of what was measured there so far."""

    def __init__(self, acceptors: list[Acceptor], keys: int) -> None:
        self.acceptors = acceptors
        self.record: dict[str, Any] = {"keys": keys}
        self._keys = keys
        self._early = keys - math.ceil(keys * MISSED)  # so many come while all acceptors run

    async def write(self, kv: KV) -> _Parts:
        """Write the keys that no acceptor misses."""
        pids = [acceptor.process.pid for acceptor in self.acceptors], [os.getpid()]
        empty_disk, empty_memory = _size(self.acceptors)
        took = processor = 0.0
        for part in _parts(range(self._early)):
            before = usage(*pids)
            took += await _each(iter(part), partial(_set, kv))
            used = usage(*pids) - before
            processor += used.members + used.clients
            yield
        on_disk, in_memory = _size(self.acceptors)
        self.record |= {
            "written": self._early / took,
            "processor": processor / self._early * 1e6,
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
        await _until_it_knows(acceptors, self._keys)
        self.record |= {
            "caught_up": len(missed) / (trio.current_time() - started),
            "started": self._early / (started - began),
            "start": started - began,
        }

    async def read(self, kv: KV) -> _Parts:
        """Read keys one by one, while the system has all tables in its cache, and none."""
        numbers = range(0, self._keys, math.ceil(self._keys / READ))
        halves = {"first": numbers[::2], "uncached": numbers[1::2]}
        took = dict.fromkeys(halves, 0.0)
        for turn in range(TURNS):
            for case, half in halves.items():
                for each in self.acceptors:
                    await trio.to_thread.run_sync(_cache_tables, each.directory, case == "first")
                took[case] += await _each(iter(_parts(half)[turn]), partial(_get, kv))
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
    ends = [len(numbers) * turn // TURNS for turn in range(TURNS + 1)]
    return [numbers[start:end] for start, end in pairwise(ends)]


def _cache_tables(directory: Path, cached: bool) -> None:
    """Bring the tables of an acceptor into the system's cache, or remove them from it."""
    for path in directory.rglob("*.sst"):
        with suppress(FileNotFoundError), path.open("rb") as table:  # a merge may remove it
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
    """Open a client that is connected, and knows no key."""
    async with open_kv(_addresses(acceptors), timeout=TIMEOUT) as kv:
        await kv.get("nobody writes this")
        yield kv


async def write(acceptors: Sequence[Acceptor], numbers: range) -> None:
    """Write new keys."""
    left = iter(numbers)

    def far() -> str:
        return f"write: {len(numbers) - length_hint(left):,} of {len(numbers):,} keys"

    async with _client(acceptors) as kv, shown(far):
        await _each(left, partial(_set, kv))


async def _set(kv: KV, number: int) -> None:
    await kv.set(key(number), 0, VALUE)


async def _get(kv: KV, number: int) -> None:
    if await kv.get(key(number)) is None:
        raise RuntimeError(f"{key(number)!r} was written, and is not there")


async def _each(numbers: Iterator[int], call: Callable[[int], Awaitable[None]]) -> float:
    """Make a call for each number, by many callers. Return how many seconds that takes."""

    async def caller() -> None:
        for number in numbers:
            await call(number)

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(caller)
    return trio.current_time() - began


async def _until_it_knows(acceptors: Sequence[Acceptor], keys: int) -> None:
    """Wait until the last acceptor knows so many keys."""
    known = 0
    began = trio.current_time()
    async with shown(lambda: f"growth: catch up: {known:,} of {keys:,} keys known"):
        while known < keys:
            status = await cluster_status(_addresses(acceptors), TIMEOUT)
            known = status.acceptors[-1].keys
            # Asking costs the acceptors time, so ask less often if it takes long.
            await trio.sleep(0.01 + (trio.current_time() - began) / 100)


def _addresses(acceptors: Sequence[Acceptor]) -> list[str]:
    return [acceptor.address for acceptor in acceptors]
