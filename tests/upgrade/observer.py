"""A client of the previous release, which reads the accounts in every way until SIGTERM.

Usage: ``python -I observer.py ADDRESS...``. It prints a line after each round. Its reads may show
half a transfer, but must show each account. The tellers must have ended before the signal. Then it
waits until all ways agree, and prints the balances as JSON.
"""

import json
import signal
import sys
from itertools import count
from os import urandom

import trio

from paxoskv import KV, open_kv

BANK = "bank/"
ACCOUNTS = [f"{BANK}{number}" for number in range(8)]
TIMEOUT = 60.0


def unknown_keys() -> list[str]:
    """Return enough keys that are not cached to make ``get_many`` ask for a page."""
    return [BANK + urandom(8).hex() for _ in range(32)]


async def main(*addresses: str) -> None:
    stopping, watched, followed = trio.Event(), dict[str, int](), dict[str, int]()

    async def wait_for_sigterm() -> None:
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(signals)
            stopping.set()

    async def watch(kv: KV, key: str) -> None:
        async for entry in kv.watch(key):
            watched[key] = int(entry.val)

    async def follow(kv: KV) -> None:
        async for entry in kv.watch_prefix(BANK):
            followed[entry.key] = int(entry.val)

    async def read(kv: KV) -> list[dict[str, int]]:
        listed = await kv.get_many(ACCOUNTS + unknown_keys())
        scanned = {entry.key: entry.val async for entry in kv.scan(BANK)}
        views = [{key: entry.val for key, entry in listed.items()}, scanned, dict(mirror)]
        for view in views:
            assert {key: type(view[key]) for key in view} == dict.fromkeys(ACCOUNTS, int), views
        return [*views, watched, followed]

    async with (
        open_kv(addresses, timeout=TIMEOUT) as kv,
        kv.mirror(BANK) as mirror,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(wait_for_sigterm)
        nursery.start_soon(follow, kv)
        for key in ACCOUNTS:
            nursery.start_soon(watch, kv, key)
        for number in count():
            is_quiet = stopping.is_set()
            first, *others = await read(kv)
            if is_quiet and all(each == first for each in others):
                break
            print(number, flush=True)
            await trio.sleep(0.02)
        nursery.cancel_scope.cancel()
    print(json.dumps(first))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
