"""A client process of etcd for the scans, through aetcd on asyncio."""

from __future__ import annotations

import asyncio
import sys
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any

from bench.harness.load import Load, parse, wait_for_go, write_samples
from bench.harness.scans import LIMIT, PREFIX, Caller, stored

from .aetcd_load import TRANSACTION, connect


class EtcdStore:
    """The :class:`bench.harness.scans.Store` of a client of aetcd."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def fill(self, values: Iterable[tuple[str, bytes]]) -> None:
        left, put = iter(values), self._client.transactions.put
        while puts := [put(key.encode(), value) for key, value in islice(left, TRANSACTION)]:
            await self._client.transaction([], puts, [])

    async def page(self, after: int) -> int:
        # aetcd has no limit, so the range ends where the limit would end it.
        first, end = stored(after + 1), stored(after + 1 + LIMIT)
        return len([*await self._client.get_range(first.encode(), end.encode())])

    async def scan(self, seen: Callable[[], None]) -> None:
        for _ in await self._client.get_prefix(PREFIX.encode()):
            seen()


async def work(load: Load, addresses: Sequence[str]) -> array[float]:
    """Make the calls, and return their samples."""
    (url,) = addresses
    async with connect(url) as client:
        caller = Caller(EtcdStore(client), load)
        await caller.prepare()
        await asyncio.to_thread(wait_for_go)
        await caller.work()
    return caller.samples


if __name__ == "__main__":
    write_samples(asyncio.run(work(*parse(sys.argv[1:]))), errors=0)
