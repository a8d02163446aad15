"""A client process of paxoskv, with one trio client for all its callers."""

from __future__ import annotations

import sys
import time
from array import array
from collections.abc import Awaitable, Callable, Sequence
from itertools import count

import trio

from paxoskv import KV, PaxosKVError, open_kv

from .certificates import client_context
from .load import SHARED_KEY, Load, Operation, parse, wait_for_go, write_samples


def call_of(kv: KV, load: Load, caller: int) -> Callable[[int], Awaitable[object]]:
    """Return the function that makes the calls of a caller. It takes the number of the call."""
    value = b"v" * load.size
    own = f"{load.name}-{caller}"
    calls: dict[Operation, Callable[[int], Awaitable[object]]] = {
        "set": lambda number: kv.set(f"{own}-{number}", 0, value),
        "put": lambda number: kv.put(f"{own}-{number}", value),
        "get": lambda _: kv.get(own),
        "overwrite": lambda _: kv.put(SHARED_KEY, value),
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
    async with open_kv(addresses, ssl_context=client_context(load.certificates)) as kv:
        await kv.get("unused")  # now the client is connected
        if load.operation == "get":
            for caller in range(load.callers):
                await kv.put(f"{load.name}-{caller}", b"v" * load.size)
        await trio.to_thread.run_sync(wait_for_go)  # the client goes on meanwhile
        with trio.move_on_after(load.seconds):
            async with trio.open_nursery() as nursery:
                for caller in range(load.callers):
                    nursery.start_soon(calls, kv, caller)
    return samples, errors


if __name__ == "__main__":
    write_samples(*trio.run(work, *parse(sys.argv[1:])))
