"""``wrappers``: the client's CPU time for a ``get`` on trio, from threads, and from asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from time import process_time
from typing import Final, NamedTuple

import trio

import paxoskv
import paxoskv.aio
import paxoskv.sync

CALLS: Final = {1: 320, 64: 3_200}
"""How many callers share a client, and how many calls they make together each time."""

MIN_REPETITIONS: Final = 3
"""The fewest repetitions, even in `quick`: each is too short to be trusted alone."""


class Costs(NamedTuple):
    """What one ``get`` costs the process that makes it, in one repetition.

    Attributes:
        callers: how many callers share the client.
        microseconds: CPU time, of all threads of the process, for each item of ``APIS``.
    """

    callers: int
    microseconds: dict[str, float]


class _Stopwatch:
    """Measures the CPU time of this process during a ``with`` block."""

    took = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        began = process_time()
        yield
        self.took = process_time() - began


def on_trio(addresses: Sequence[str], callers: int, calls: int, watch: _Stopwatch) -> None:
    """Make calls from tasks of trio."""

    async def main() -> None:
        async def call() -> None:
            for _ in range(calls):
                await kv.get("a")

        async with paxoskv.open_kv(addresses) as kv:
            await kv.get("a")  # now the client is connected
            with watch.running():
                async with trio.open_nursery() as nursery:
                    for _ in range(callers):
                        nursery.start_soon(call)

    trio.run(main)


def in_threads(addresses: Sequence[str], callers: int, calls: int, watch: _Stopwatch) -> None:
    """Make calls from threads."""

    def call(_: int) -> None:
        for _ in range(calls):
            kv.get("a")

    with paxoskv.sync.open_kv(addresses) as kv, ThreadPoolExecutor(callers) as pool:
        kv.get("a")
        with watch.running():
            list(pool.map(call, range(callers)))


def in_asyncio(addresses: Sequence[str], callers: int, calls: int, watch: _Stopwatch) -> None:
    """Make calls from tasks of asyncio."""

    async def main() -> None:
        async def call() -> None:
            for _ in range(calls):
                await kv.get("a")

        async with paxoskv.aio.open_kv(addresses) as kv:
            await kv.get("a")
            with watch.running():
                await asyncio.gather(*[call() for _ in range(callers)])

    asyncio.run(main())


APIS: Final[dict[str, Callable[[Sequence[str], int, int, _Stopwatch], None]]] = {
    "trio": on_trio,
    "threads": in_threads,
    "asyncio": in_asyncio,
}


def measure(addresses: Sequence[str], repetitions: int) -> list[Costs]:
    """Measure what a ``get`` costs through each API. This blocks for some seconds.

    Nothing else may run in this process meanwhile. From trio, call it with
    ``trio.to_thread.run_sync``.

    Args:
        addresses: of a cluster in other processes.
        repetitions: how often each API is measured with each number of callers.
    """
    watch = _Stopwatch()
    costs = []
    for callers, calls in CALLS.items():
        for _ in range(repetitions):
            took = {}
            for api, run in APIS.items():
                run(addresses, callers, calls // callers, watch)
                took[api] = watch.took / calls * 1e6
            costs.append(Costs(callers, took))
    return costs
