"""A client process: ``python -m tests.soak.plateau.load KIND CERTIFICATES ADDRESS...``.

Each line of its input is a batch of work, such as ``create 0 1000 2`` with the arguments of a
``range``. It prints an empty line when the cluster has acknowledged all of that work.
"""

from __future__ import annotations

import asyncio
import sys
from functools import partial

import trio

import paxoskv
from bench.harness.certificates import client_context
from bench.workloads.keys import CALLERS, TIMEOUT, for_each, key
from paxoskv import aio

PREFIX = "soak/"

KEY_BYTES = VALUE_BYTES = 200
"""Smaller keys would take too long to fill the caches, and larger ones would hide a small leak."""

KINDS = "trio", "asyncio"
"""The clients. That of trio takes the slow path, so that its writes enter the change logs."""

_VALUE = b"v" * VALUE_BYTES
_LEASED = PREFIX + "leased/"
_LEASE_INTERVAL = 101  # one of so many new keys comes with leases; odd, so that both clients do
_VISIT_INTERVAL = 1001  # likewise, with a short-lived client


def _name(number: int) -> str:
    return (PREFIX + key(number)).ljust(KEY_BYTES, "k")


async def _work(connect, kv, action: str, number: int) -> None:
    """Create or delete the key with a number. Now and then, use the other features on new keys."""
    if action == "delete":
        assert (await kv.get(_name(number))).val == _VALUE
        await kv.delete(_name(number))
        return
    await kv.put(_name(number), _VALUE)
    if number % _LEASE_INTERVAL == 0:
        async with kv.lock(f"{PREFIX}locks/{number}", ttl=TIMEOUT) as held:
            await kv.put(f"{_LEASED}{number}", number, ttl=1)
            writes = {f"{_LEASED}{number}/{each}": paxoskv.Put(number, ttl=1) for each in "ab"}
            await kv.transact([], lambda _: writes, fence=held)
            await kv.get_many(writes)
    if number % _VISIT_INTERVAL == 0:
        async with connect() as visitor, visitor.keep(f"{_LEASED}kept/{number}", 1, ttl=TIMEOUT):
            pass


def _batches():
    for line in sys.stdin:
        action, *numbers = line.split()
        yield action, iter(range(*map(int, numbers)))
        print(flush=True)


async def _with_trio(connect) -> None:
    batches = _batches()
    async with connect() as kv, kv.mirror(_LEASED):
        while batch := await trio.to_thread.run_sync(next, batches, None):
            await for_each(batch[1], partial(_work, connect, kv, batch[0]))


async def _with_asyncio(connect) -> None:
    async def caller(action, numbers) -> None:
        for number in numbers:
            await _work(connect, kv, action, number)

    batches = _batches()
    async with connect() as kv, kv.mirror(_LEASED):
        while batch := await asyncio.to_thread(next, batches, None):
            await asyncio.gather(*(caller(*batch) for _ in range(CALLERS)))


def main(kind: str, certificates: str, *addresses: str) -> None:
    options = {"timeout": TIMEOUT, "ssl_context": client_context(certificates)}
    if kind == "trio":
        trio.run(_with_trio, partial(paxoskv.open_kv, addresses, fast=False, **options))
    else:
        asyncio.run(_with_asyncio(partial(aio.open_kv, addresses, **options)))


if __name__ == "__main__":
    main(*sys.argv[1:])
