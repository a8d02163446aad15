"""A client process of paxoskv for the scans."""

from __future__ import annotations

import sys
from array import array
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from paxoskv import KV, open_kv

from .load import Load, parse, wait_for_go, write_samples
from .scans import LIMIT, PREFIX, Caller, stored

FILLERS: Final = 256
"""How many callers write the keys that are scanned."""

TIMEOUT: Final = 30.0
"""The timeout of a call, in seconds."""


class PaxosKVStore:
    """The :class:`.scans.Store` of a client, and of the cluster with these addresses."""

    def __init__(self, kv: KV, addresses: Sequence[str]) -> None:
        self._kv = kv
        self._addresses = addresses

    async def fill(self, values: Iterable[tuple[str, bytes]]) -> None:
        left = iter(values)

        async def write() -> None:
            for key, value in left:
                await other.put(key, value)

        async with (
            open_kv(self._addresses, timeout=TIMEOUT) as other,
            trio.open_nursery() as nursery,
        ):
            for _ in range(FILLERS):
                nursery.start_soon(write)

    async def page(self, after: int) -> int:
        return len([None async for _ in self._kv.scan(PREFIX, after=stored(after), limit=LIMIT)])

    async def scan(self, seen: Callable[[], None]) -> None:
        async for _ in self._kv.scan(PREFIX):
            seen()


async def work(load: Load, addresses: Sequence[str]) -> array[float]:
    """Make the calls, and return their samples."""
    async with open_kv(addresses, timeout=TIMEOUT) as kv:
        caller = Caller(PaxosKVStore(kv, addresses), load)
        await caller.prepare()
        await trio.to_thread.run_sync(wait_for_go)
        await caller.work()
    return caller.samples


if __name__ == "__main__":
    write_samples(trio.run(work, *parse(sys.argv[1:])), errors=0)
