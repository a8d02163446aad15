"""A client that works until SIGTERM, and checks what it reads. Both releases run this file.

Usage: ``python -I client.py NAME ADDRESS...``. It prints a line after each round, and at the end
one with JSON: its keys with their values (null: deleted), and how often it raised the counter.
No call may fail, because a quorum is always up.
"""

from __future__ import annotations

import json
import os
import signal
import ssl
import sys
from itertools import count
from random import Random

import trio

from paxoskv import KV, open_kv

COUNTER = "counter"
TIMEOUT = 60.0


class Client:
    """Owns the keys with one prefix, and shares a lock and a counter with the other client."""

    def __init__(self, kv: KV, name: str) -> None:
        self.acknowledged: dict[str, int | None] = {}
        self.increments = 0
        self._kv = kv
        self._prefix = f"{name}/"
        self._rng = Random(name)
        self._watched: dict[str, int] = {}
        self._watched_counter = 0
        self._token = -1

    @property
    def live(self) -> dict[str, int]:
        """Its keys that are not deleted."""
        return {key: value for key, value in self.acknowledged.items() if value is not None}

    async def watch_prefix(self) -> None:
        """Keep a copy of its keys."""
        async for entry in self._kv.watch_prefix(self._prefix):
            if entry.deleted:
                del self._watched[entry.key]
            else:
                self._watched[entry.key] = entry.val

    async def watch_counter(self) -> None:
        """Follow the counter, which the other client writes too."""
        async for entry in self._kv.watch(COUNTER):
            assert entry.val > self._watched_counter, f"the counter went back to {entry.val}"
            self._watched_counter = entry.val

    async def round(self, number: int) -> None:
        """Write, delete, lock and scan, and wait until the watches have seen it."""
        kv = self._kv
        new, old = f"{self._prefix}{number:06}", self._rng.choice([*self.acknowledged] or [None])
        for key in filter(None, (new, old)):
            await kv.put(key, number)
            self.acknowledged[key] = number
        if self._rng.random() < 0.7:
            key = self._rng.choice([*self.live])
            await kv.delete(key)
            self.acknowledged[key] = None
        async with kv.lock("lock", ttl=TIMEOUT) as held:
            assert held.token > self._token, "fencing tokens must grow"
            self._token = held.token
            entry = await kv.get(COUNTER)
            counter = 1 if entry is None else entry.val + 1
            await kv.put(COUNTER, counter)  # only the lock keeps this from losing an increment
            self.increments += 1
        async with kv.semaphore("semaphore", 1, ttl=TIMEOUT):
            await kv.put("permit holder", self._prefix)
            await trio.sleep(0.02)
            assert (await kv.get("permit holder")).val == self._prefix, "two holders"
        scanned = {entry.key: entry.val async for entry in kv.scan(self._prefix)}
        assert scanned == self.live, f"a scan differs in {scanned.items() ^ self.live.items()}"
        with trio.fail_after(TIMEOUT):
            while self._watched != scanned or self._watched_counter < counter:  # noqa: ASYNC110
                await trio.sleep(0.005)


async def main(name: str, *addresses: str) -> None:
    """Work until SIGTERM, finish that round, and print the result."""
    stopping = trio.Event()

    async def wait_for_sigterm() -> None:
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(signals)
            stopping.set()

    context = None
    if ca := os.environ.get("PAXOSKV_CA"):  # with addresses, open_kv reads no variables
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(os.environ["PAXOSKV_CERT"], os.environ["PAXOSKV_KEY"])

    async with (
        open_kv([*addresses], timeout=TIMEOUT, ssl_context=context) as kv,
        trio.open_nursery() as nursery,
    ):
        client = Client(kv, name)
        for task in (wait_for_sigterm, client.watch_prefix, client.watch_counter):
            nursery.start_soon(task)
        for number in count():
            await client.round(number)
            print(number, flush=True)
            if stopping.is_set():
                break
        nursery.cancel_scope.cancel()
    print(json.dumps({"keys": client.acknowledged, "increments": client.increments}))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
