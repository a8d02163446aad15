"""``jobs``: the latency of listing a few live keys among many deleted ones, as in a job queue.

A store that keeps tombstones may have to skip all of them in each listing. The listings are
``scan``, and ``watch_prefix`` until it has returned all live keys. For etcd, they are a range
request, and a range request followed by a watch from its revision.

Listing is measured in this process, with Python clients: paxoskv's own, and aetcd at etcd's leader.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import length_hint
from statistics import median
from typing import Any, Final, Protocol, TypeAlias

import trio

from bench.harness.load import Load, Target, run
from bench.harness.progress import shown
from bench.workloads.keys import TIMEOUT, for_each
from paxoskv import open_kv

from .growth import VALUE

LIVE: Final = 10
"""How many jobs are open."""

WORKERS: Final = 16
"""How many callers create and delete jobs while deletions go on."""

INTERVAL: Final = 0.02
"""Seconds between two listings, so that listing itself is not the main load."""

Listing: TypeAlias = Callable[[], Awaitable[Iterable[str]]]
"""Lists a prefix, and returns the keys that it has found."""


@dataclass(frozen=True)
class Jobs:
    """The keys of a queue: ``LIVE`` open jobs, spread evenly among the finished ones."""

    prefix: str
    deleted: int

    @property
    def numbers(self) -> range:
        """The numbers of all jobs."""
        return range(self.deleted + LIVE)

    @property
    def live(self) -> set[str]:
        """The keys of the open jobs. The last key is one, so a listing has to pass all others."""
        return {self.key(len(self.numbers) * nth // LIVE - 1) for nth in range(1, LIVE + 1)}

    def key(self, number: int) -> str:
        """Return the key of a job."""
        return f"{self.prefix}{number:09d}"


class Queue(Protocol):
    """A system as a job queue."""

    async def fill(self, jobs: Jobs) -> None:
        """Write all keys, and delete those of the finished jobs."""

    async def latencies(self, jobs: Jobs, seconds: float) -> dict[str, float]:
        """List the jobs with a new client; see :func:`_latencies`."""


class PaxosKVQueue:
    """A queue in the cluster with these addresses."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses

    async def fill(self, jobs: Jobs) -> None:
        """Write and delete each key with calls of its own."""
        live, left = jobs.live, iter(jobs.numbers)

        async def one(number: int) -> None:
            key = jobs.key(number)
            await kv.set(key, 0, VALUE)
            if key not in live:
                await kv.delete(key, 1)

        async with (
            open_kv(self._addresses, timeout=TIMEOUT) as kv,
            shown(lambda: f"jobs: {length_hint(left):,} left to write and delete"),
        ):
            await for_each(left, one)

    async def latencies(self, jobs: Jobs, seconds: float) -> dict[str, float]:
        """Time ``scan``, and ``watch_prefix`` until it has returned all open jobs."""
        live = jobs.live

        async def scan() -> list[str]:
            return [entry.key async for entry in kv.scan(jobs.prefix)]

        async def watch() -> set[str]:
            found = set()
            with trio.fail_after(TIMEOUT):
                async for entry in kv.watch_prefix(jobs.prefix):
                    found.add(entry.key)
                    if live <= found:
                        break
            return found

        async with open_kv(self._addresses, timeout=TIMEOUT) as kv:
            await kv.get("connect")
            return await _latencies({"scan": scan, "watch": watch}, live, seconds, trio.sleep)


class EtcdQueue:
    """A queue at the member of etcd with this URL. aetcd runs on asyncio, in a thread."""

    def __init__(self, url: str) -> None:
        from bench.peers.aetcd_load import connect  # aetcd is optional

        self._connect = partial(connect, url)

    async def fill(self, jobs: Jobs) -> None:
        """Write and delete the keys in transactions, which saves time that is not measured."""
        from bench.peers.aetcd_load import TRANSACTION

        async def fill() -> None:
            live = jobs.live
            async with self._connect() as client:
                operations = client.transactions
                for start in jobs.numbers[::TRANSACTION]:
                    keys = list(map(jobs.key, jobs.numbers[start : start + TRANSACTION]))
                    puts = [operations.put(key.encode(), VALUE) for key in keys]
                    deletes = [operations.delete(key.encode()) for key in keys if key not in live]
                    for batch in puts, deletes:
                        await client.transaction(compare=[], success=batch, failure=[])

        await trio.to_thread.run_sync(lambda: asyncio.run(fill()))

    async def latencies(self, jobs: Jobs, seconds: float) -> dict[str, float]:
        """Time a range request, and one that is followed by a watch from its revision on."""
        prefix = jobs.prefix.encode()

        async def measure() -> dict[str, float]:
            async def listing(*, watch: bool) -> list[str]:
                found = await client.get_prefix(prefix)
                if watch:
                    following = found.header.revision + 1
                    await (await client.watch_prefix(prefix, start_revision=following)).cancel()
                return [each.key.decode() for each in found]

            listings = {
                "scan": partial(listing, watch=False),
                "watch": partial(listing, watch=True),
            }
            async with self._connect() as client:
                await client.get(b"connect")
                return await _latencies(listings, jobs.live, seconds, asyncio.sleep)

        return await trio.to_thread.run_sync(lambda: asyncio.run(measure()))


async def _latencies(
    listings: Mapping[str, Listing],
    live: set[str],
    seconds: float,
    sleep: Callable[[float], Awaitable[None]],
) -> dict[str, float]:
    """Run the listings in turn for some seconds, each at least once. Return their medians, in ms.

    Raises:
        RuntimeError: a listing lacks an open job.
    """
    latencies: dict[str, list[float]] = {name: [] for name in listings}
    end = time.monotonic() + seconds
    while True:
        for name, listing in listings.items():
            began = time.monotonic()
            found = await listing()
            latencies[name].append(time.monotonic() - began)
            if lacking := live.difference(found):
                raise RuntimeError(f"a {name} lacks the live keys {sorted(lacking)}")
            await sleep(INTERVAL)
        if time.monotonic() >= end:
            return {name: median(each) * 1e3 for name, each in latencies.items()}


async def measure_jobs(
    cluster: Target,
    queue: Queue,
    deleted: int,
    seconds: float,
    wait: float,
    emit: Callable[[dict[str, Any]], None],
) -> None:
    """Measure a queue, and emit a record for each phase.

    The phases are ``fresh``, a prefix without deleted keys; ``recent``, directly after the last
    deletion; ``settled``, ``wait`` seconds after it; and ``busy``, while deletions go on. A record
    has the median latency of ``scan`` and of ``watch``, in ms. The last two also have ``rate``, the
    jobs that workers create and delete per second: without listings, and with them.

    Args:
        cluster: the cluster, which is empty.
        queue: the queue in it.
        deleted: the number of finished jobs.
        seconds: how long each phase is measured.
        wait: the seconds from the last deletion to the phase ``settled``.
        emit: takes the records.
    """
    common = {"keys": deleted, "wait": wait}
    fresh, aged = Jobs("fresh/", 0), Jobs("jobs/", deleted)
    await queue.fill(fresh)
    emit({**common, "phase": "fresh", **await queue.latencies(fresh, seconds)})

    await queue.fill(aged)
    settled_at = trio.current_time() + wait
    emit({**common, "phase": "recent", **await queue.latencies(aged, seconds)})

    await trio.sleep_until(settled_at)
    settled = await queue.latencies(aged, seconds)
    alone = await run(cluster, Load("job", WORKERS, seconds, name="other/"))
    emit({**common, "phase": "settled", **settled, "rate": len(alone.completed) / seconds})

    busy: dict[str, float] = {}

    async def list_meanwhile() -> None:
        await started.wait()
        busy.update(await queue.latencies(aged, seconds))

    async def start() -> None:
        started.set()

    started = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(list_meanwhile)  # not inside run(): a slow listing outlasts its timeout
        listed = await run(cluster, Load("job", WORKERS, seconds, name=aged.prefix), start)
    emit({**common, "phase": "busy", **busy, "rate": len(listed.completed) / seconds})
