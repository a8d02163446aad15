"""A client process of paxoskv: one client for all callers, or for a duel, one for each."""

from __future__ import annotations

import math
import sys
import time
from array import array
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from itertools import count

import trio

from paxoskv import KV, PaxosKVError, open_kv

from .certificates import client_context
from .load import SHARED_KEY, Load, Operation, parse, wait_for_go, write_samples

UNREAD = 50_000
"""How many keys are written for each second of the operation ``first``. If the callers read more
keys than that, they find no value, which counts as an error."""


def call_of(kv: KV, load: Load, caller: int) -> Callable[[int], Awaitable[object]]:
    """Return the function that makes the calls of a caller. It takes the number of the call."""
    value = b"v" * load.size
    own = f"{load.name}-{caller}"

    async def job(number: int) -> object:
        await kv.set(f"{own}-{number}", 0, value)
        return await kv.delete(f"{own}-{number}", 1)

    calls: dict[Operation, Callable[[int], Awaitable[object]]] = {
        "set": lambda number: kv.set(f"{own}-{number}", 0, value),
        "put": lambda number: kv.put(f"{own}-{number}", value),
        "get": lambda _: kv.get(own),
        "first": lambda number: kv.get(f"unread-{number * load.callers + caller}"),
        "overwrite": lambda _: kv.put(SHARED_KEY, value),
        "job": job,
        "duel": lambda number: kv.update("duel", lambda _: f"{own}-{number}".ljust(load.size)),
    }
    return calls[load.operation]


async def work(load: Load, addresses: Sequence[str]) -> tuple[array[float], int]:
    """Make the calls. Return the samples of those that were completed, and how many failed."""
    samples = array("d")
    errors = 0

    async def one(kv: KV, caller: int) -> None:
        nonlocal errors
        call = call_of(kv, load, caller)
        for number in count():
            began = time.time()
            try:
                found = await call(number)
            except PaxosKVError:
                found = None
            if found is None:
                errors += 1
                continue
            completed = time.time()
            samples.extend((completed, completed - began, caller))

    async def holder(kv: KV, caller: int) -> None:
        while True:
            async with kv.lock("lock"):
                began = time.time()
                await trio.sleep(load.hold)
                now = time.time()
                samples.extend((now, now - began, caller))

    calls = holder if load.operation == "lock" else one
    async with AsyncExitStack() as stack:
        clients = load.callers if load.operation == "duel" else 1
        context = client_context(load.certificates)
        kvs = [
            await stack.enter_async_context(open_kv(addresses, ssl_context=context))
            for _ in range(clients)
        ]
        for kv in kvs:
            await kv.get("duel")  # now the client is connected
        if load.operation == "get":
            for caller in range(load.callers):
                await kvs[0].put(f"{load.name}-{caller}", b"v" * load.size)
        if load.operation == "first":
            await write_unread(load, addresses)
        await trio.to_thread.run_sync(wait_for_go)  # the client goes on meanwhile
        with trio.move_on_after(load.seconds):
            async with trio.open_nursery() as nursery:
                for caller in range(load.callers):
                    nursery.start_soon(calls, kvs[caller % clients], caller)
    return samples, errors


async def write_unread(load: Load, addresses: Sequence[str]) -> None:
    """Write the keys for ``first``, unless an earlier load has done so.

    A separate client writes them, because the callers' client must not have them in its cache.
    """
    last = math.ceil(UNREAD * load.seconds)
    numbers = iter(range(last + 1))

    async def write() -> None:
        for number in numbers:
            await kv.put(f"unread-{number}", b"v" * load.size)

    async with open_kv(addresses) as kv:
        if await kv.get(f"unread-{last}") is None:
            async with trio.open_nursery() as nursery:
                for _ in range(256):
                    nursery.start_soon(write)


if __name__ == "__main__":
    write_samples(*trio.run(work, *parse(sys.argv[1:])))
