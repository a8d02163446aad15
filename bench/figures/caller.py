"""A client process for the table of regions: it times each kind of call, on keys of its own.

It reads its job as a line of JSON, prepares its keys, and prints ``ready``. After another line, it
makes the calls, and prints their medians in ms as JSON. It has never seen a key that it calls.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from statistics import median
from typing import Final

import trio

from bench.harness.load import wait_for_go
from paxoskv import Entry, Put, open_kv
from paxoskv._base.tasks import map_concurrently

CALLS: Final = "write", "read", "read-modify-write", "transaction on two keys", "take a free lock"

WARM_UP: Final = 4
"""How many calls of each kind are not counted, because a client is still learning the distances."""

VALUE: Final = b"v" * 100

_STORED: Final = "read", "modify", "first", "second"


async def _time(keys: Sequence[str], *calls: Callable[[str], Awaitable[object]]) -> None:
    """Make the ``CALLS`` in turn. The last function releases the lock."""
    took: list[list[float]] = [[] for _ in calls]
    for key in keys:
        for times, call in zip(took, calls, strict=True):
            began = time.perf_counter()
            await call(key)
            times.append(1e3 * (time.perf_counter() - began))
    print(json.dumps([median(times[WARM_UP:]) for times in took[:-1]]), flush=True)


def _modify_all(seen: Mapping[str, Entry]) -> dict[str, Put]:
    return {key: Put(entry.val.upper()) for key, entry in seen.items()}


async def _paxoskv(addresses: Sequence[str], keys: Sequence[str]) -> None:
    async with open_kv(addresses) as other:
        stored = [f"{key}/{kind}" for key in keys for kind in _STORED]
        await map_concurrently(lambda key: other.set(key, 0, VALUE), stored)
    async with open_kv(addresses) as kv, AsyncExitStack() as held:
        await kv.members()
        await trio.to_thread.run_sync(wait_for_go)
        await _time(
            keys,
            lambda key: kv.set(f"{key}/write", 0, VALUE),
            lambda key: kv.get(f"{key}/read"),
            lambda key: kv.update(f"{key}/modify", lambda old: old.upper()),
            lambda key: kv.transact([f"{key}/first", f"{key}/second"], _modify_all),
            lambda key: held.enter_async_context(kv.lock(f"{key}/lock")),
            lambda _: held.aclose(),
        )


async def _etcd(addresses: Sequence[str], keys: Sequence[str]) -> None:
    from bench.peers.aetcd_load import connect  # aetcd is optional

    async with connect(*addresses) as client:
        stored = [f"{key}/{kind}".encode() for key in keys for kind in _STORED]
        await asyncio.gather(*(client.put(key, VALUE) for key in stored))
        txn, session = client.transactions, await client.lease(600)

        async def put_if(conditions: list[object], puts: list[object]) -> None:
            succeeded, _ = await client.transaction(conditions, puts, [])
            assert succeeded

        async def modify(*keys: bytes) -> None:
            # The Txn verifies these reads, so the local member may answer them, as in `update`.
            found = await asyncio.gather(*(client.get(key, serializable=True) for key in keys))
            await put_if(
                [txn.mod(old.key) == old.mod_revision for old in found],
                [txn.put(old.key, old.value.upper()) for old in found],
            )

        async def lock(key: bytes) -> None:  # as Go's Mutex does, in a session that is open
            await put_if([txn.create(key) == 0], [txn.put(key, b"", lease=session)])

        await asyncio.to_thread(wait_for_go)
        await _time(
            keys,
            lambda key: client.put(f"{key}/write".encode(), VALUE),
            lambda key: client.get(f"{key}/read".encode()),
            lambda key: modify(f"{key}/modify".encode()),
            lambda key: modify(f"{key}/first".encode(), f"{key}/second".encode()),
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
