"""How time and memory grow with the number of keys, in one cluster of paxoskv.

There is only one client at a time, and it runs here: the harness has nothing else to do meanwhile.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from operator import length_hint
from statistics import fmean
from typing import Any, Final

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

READ: Final = 20_000
"""The most keys that are read one by one."""

MISSED: Final = 0.1
"""The share of the keys that are written while an acceptor is dead."""

TIMEOUT: Final = 600.0
"""Seconds that a call may take. A stall shall show in the figures, and not end the measurement."""


def key(number: int) -> str:
    """Return the name of a key. Names of successive numbers are far apart in order."""
    return f"{number * 2_654_435_761 % 2**32:08x}"  # an odd factor: all names differ


async def measure_growth(sizes: Sequence[int], tell: Callable[[dict[str, Any]], None]) -> None:
    """Measure a cluster at several numbers of keys, and tell a record for each.

    A record has ``keys`` and, in keys per second: ``written``, ``first`` (read by a client that has
    neither read nor written them), ``scanned``, ``started`` (an acceptor, after a kill -9), and
    ``caught_up`` (of those that it missed). ``start`` is how many seconds that start took.
    ``on_disk`` and ``in_memory`` are the MiB of a member. ``disk`` and ``memory`` are the bytes for
    each key, without what a member has before the first. ``peak`` is the most MiB that any member
    had in memory. ``processor`` is the time of client and members for a new key, in microseconds,
    and ``others`` the share of the processors that other processes had meanwhile, in percent.

    Args:
        sizes: the numbers of keys, in rising order.
        tell: takes each record as soon as it is there.
    """
    async with acceptor_processes() as acceptors:
        empty_disk, empty_memory = _size(acceptors)
        there = 0
        for keys in sizes:
            missed = math.ceil(keys * MISSED)
            new = range(there, keys - missed)
            pids = [acceptor.process.pid for acceptor in acceptors], [os.getpid()]
            before = usage(*pids)
            written = await write(acceptors, new)
            used = usage(*pids) - before
            on_disk, in_memory = _size(acceptors)
            await acceptors[-1].kill()
            await write(acceptors, range(keys - missed, keys))
            began = trio.current_time()
            acceptors[-1] = await acceptors[-1].start_again()
            started = trio.current_time()
            await _until_it_knows(acceptors, keys)
            caught_up = trio.current_time()
            there = keys
            first = await _read(acceptors, range(0, keys, math.ceil(keys / READ)))
            scanned = await _scan(acceptors, keys)
            tell(
                {
                    "keys": keys,
                    "written": written,
                    "first": first,
                    "scanned": scanned,
                    "caught_up": missed / (caught_up - started),
                    "started": (keys - missed) / (started - began),
                    "start": started - began,
                    "disk": (on_disk - empty_disk) / (keys - missed),
                    "memory": (in_memory - empty_memory) / (keys - missed),
                    "on_disk": on_disk / 2**20,
                    "in_memory": in_memory / 2**20,
                    "peak": max(memory(each.process.pid, peak=True) for each in acceptors) / 2**20,
                    "processor": (used.members + used.clients) / len(new) * 1e6,
                    "others": used.others(len(new) / written),
                }
            )


def _size(acceptors: Sequence[Acceptor]) -> tuple[float, float]:
    """Return how many bytes on disk and in memory an acceptor has, on average.

    This leaves out the last one, which was started later than the others.
    """
    return (
        fmean(disk(acceptor.directory) for acceptor in acceptors[:-1]),
        fmean(memory(acceptor.process.pid) for acceptor in acceptors[:-1]),
    )


@asynccontextmanager
async def _client(acceptors: Sequence[Acceptor]) -> AsyncIterator[KV]:
    """Open a client that is connected, and knows no key."""
    async with open_kv(_addresses(acceptors), timeout=TIMEOUT) as kv:
        await kv.get("nobody writes this")
        yield kv


async def write(acceptors: Sequence[Acceptor], numbers: range) -> float:
    """Write new keys. Return how many a second."""
    async with _client(acceptors) as kv:
        return await _each("write", numbers, lambda number: kv.set(key(number), 0, VALUE))


async def _read(acceptors: Sequence[Acceptor], numbers: range) -> float:
    """Read keys by a client that knows none of them. Return how many a second."""
    async with _client(acceptors) as kv:

        async def read(number: int) -> None:
            if await kv.get(key(number)) is None:
                raise RuntimeError(f"{key(number)!r} was written, and is not there")

        return await _each("read", numbers, read)


async def _each(what: str, numbers: range, call: Callable[[int], Awaitable[object]]) -> float:
    """Make a call for each number, by many callers. Return how many a second."""
    left = iter(numbers)

    async def caller() -> None:
        for number in left:
            await call(number)

    def far() -> str:
        return f"growth: {what}: {len(numbers) - length_hint(left):,} of {len(numbers):,} keys"

    began = trio.current_time()
    async with shown(far), trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(caller)
    return len(numbers) / (trio.current_time() - began)


async def _scan(acceptors: Sequence[Acceptor], keys: int) -> float:
    """Scan all keys. Return how many a second."""
    found = 0
    async with (
        _client(acceptors) as kv,
        shown(lambda: f"growth: scan: {found:,} of {keys:,} keys"),
    ):
        began = trio.current_time()
        async for _ in kv.scan():
            found += 1
        took = trio.current_time() - began
    if found != keys:
        raise RuntimeError(f"{keys} keys were written, and a scan shows {found}")
    return keys / took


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
