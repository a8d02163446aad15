"""Writers that raise one counter, each with its own client. Both releases run this file.

Usage: ``python -I contender.py KEY COUNT WRITERS ADDRESS...``. It prints a line when its writers
have connected, and they begin on SIGUSR1. When the counter has reached ``COUNT``, it prints a line
with JSON: for each writer, the values that it has written.
"""

import json
import signal
import sys
from contextlib import AsyncExitStack

import trio

from paxoskv import KV, open_kv


async def main(key: str, count: str, writers: str, *addresses: str) -> None:
    async def write(kv: KV, values: list[int]) -> None:
        while not values or values[-1] < int(count):
            values.append((await kv.update(key, lambda value: value + 1)).val)

    written: list[list[int]] = [[] for _ in range(int(writers))]
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(open_kv(addresses, timeout=60)) for _ in written]
        for kv in clients:
            await kv.get(key)
        with trio.open_signal_receiver(signal.SIGUSR1) as signals:
            print("connected", flush=True)
            await anext(signals)
        async with trio.open_nursery() as nursery:
            for kv, values in zip(clients, written, strict=True):
                nursery.start_soon(write, kv, values)
    print(json.dumps(written))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
