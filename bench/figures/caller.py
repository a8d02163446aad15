"""A client process for the table of regions: it times each kind of call, on keys of its own.

It reads its job as a line of JSON, prepares its keys, and prints ``ready``. After another line, it
makes the calls, and prints their medians in ms as JSON. It has never seen a key that it calls.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from statistics import median
from typing import Final

import trio

from bench.harness.load import wait_for_go
from paxoskv import open_kv
from paxoskv._base.tasks import map_concurrently

CALLS: Final = "write", "read", "read-modify-write", "take a free lock"

WARM_UP: Final = 4
"""How many calls of each kind are not counted, because a client is still learning the distances."""

VALUE: Final = b"v" * 100


async def _time(keys: Sequence[str], *calls: Callable[[str], Awaitable[object]]) -> None:
    """Make the ``CALLS`` in turn. The last function releases the lock."""
    took: list[list[float]] = [[] for _ in calls]
    for key in keys:
        for times, call in zip(took, calls, strict=True):
            began = time.perf_counter()
            await call(key)
            times.append(1e3 * (time.perf_counter() - began))
    print(json.dumps([median(times[WARM_UP:]) for times in took[:-1]]), flush=True)


async def _paxoskv(addresses: Sequence[str], keys: Sequence[str]) -> None:
    async with open_kv(addresses) as other:
        stored = [f"{key}/{kind}" for key in keys for kind in ("read", "modify")]
        await map_concurrently(lambda key: other.set(key, 0, VALUE), stored)
    async with open_kv(addresses) as kv, AsyncExitStack() as held:
        await kv.members()
        await trio.to_thread.run_sync(wait_for_go)
        await _time(
            keys,
            lambda key: kv.set(f"{key}/write", 0, VALUE),
            lambda key: kv.get(f"{key}/read"),
            lambda key: kv.update(f"{key}/modify", lambda old: old.upper()),
            lambda key: held.enter_async_context(kv.lock(f"{key}/lock")),
            lambda _: held.aclose(),
        )


async def _etcd(addresses: Sequence[str], keys: Sequence[str]) -> None:
    from bench.peers.aetcd_load import connect  # aetcd is optional

    async with connect(*addresses) as client:
        stored = [f"{key}/{kind}".encode() for key in keys for kind in ("read", "modify")]
        await asyncio.gather(*(client.put(key, VALUE) for key in stored))
        txn, session = client.transactions, await client.lease(600)

        async def put_if(condition: object, put: object) -> None:
            succeeded, _ = await client.transaction([condition], [put], [])
            assert succeeded

        async def modify(key: bytes) -> None:
            # The Txn verifies this read, so the local member may answer it, as in `update`.
            old = await client.get(key, serializable=True)
            await put_if(txn.mod(key) == old.mod_revision, txn.put(key, old.value.upper()))

        async def lock(key: bytes) -> None:  # as Go's Mutex does, in a session that is open
            await put_if(txn.create(key) == 0, txn.put(key, b"", lease=session))

        await asyncio.to_thread(wait_for_go)
        await _time(
            keys,
            lambda key: client.put(f"{key}/write".encode(), VALUE),
            lambda key: client.get(f"{key}/read".encode()),
            lambda key: modify(f"{key}/modify".encode()),
            lambda key: lock(f"{key}/lock".encode()),
            lambda key: client.delete(f"{key}/lock".encode()),
        )


if __name__ == "__main__":
    while line := sys.stdin.readline():
        etcd, addresses, prefix, count = json.loads(line)
        keys = [f"{prefix}/{number}" for number in range(WARM_UP + count)]
        if etcd:
            asyncio.run(_etcd(addresses, keys))
        else:
            trio.run(_paxoskv, addresses, keys)
