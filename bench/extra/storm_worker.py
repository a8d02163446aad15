"""A process with some of the clients of :mod:`.storm`.

It prints a line at the end of each phase, and reads a line before it begins the next.
"""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from contextlib import nullcontext
from random import Random
from typing import Final, NamedTuple

import trio

from bench.harness.certificates import client_context
from paxoskv import KV, LeaseLost, Unavailable, open_kv
from paxoskv.tools.cli._process import raise_open_file_limit

_VALUE: Final = bytes(100)
_TIMEOUT: Final = 30.0  # seconds; opening all clients keeps a small machine busy
_POLL_INTERVAL: Final = 0.05  # seconds


class Plan(NamedTuple):
    """What a process does. ``tls`` is the folder of the certificates; times are in seconds."""

    addresses: list[str]
    tls: str
    clients: list[int]
    leases: int  # the clients with a lower number keep a lease
    ttl: float
    pause: float


class _Worker:
    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._context = client_context(plan.tls)
        self._counts: Counter[str] = Counter()
        self._may_write = trio.Event()
        self._is_ending = False

    async def run(self) -> None:
        async with trio.lowlevel.FdStream(os.dup(0)) as orders, trio.open_nursery() as nursery:
            clients = [await nursery.start(self._client, each) for each in self._plan.clients]
            self._report()
            await orders.receive_some()
            self._may_write.set()
            for _ in "before the restart", "after it":
                await _until_all_members_answer(clients)
                self._report()
                if not await orders.receive_some():
                    break
            self._is_ending = True
        self._report()

    def _report(self) -> None:
        print(json.dumps(self._counts), flush=True)

    async def _client(self, number: int, task_status: trio.TaskStatus[KV]) -> None:
        async with open_kv(self._plan.addresses, timeout=_TIMEOUT, ssl_context=self._context) as kv:
            await kv.put(f"data/{number}", _VALUE)
            lease = kv.keep(f"alive/{number}", number, ttl=self._plan.ttl)
            try:
                async with lease if number < self._plan.leases else nullcontext():
                    task_status.started(kv)
                    await self._write(kv, number)
            except LeaseLost:
                self._counts["lost"] += 1
                await self._write(kv, number)

    async def _write(self, kv: KV, number: int) -> None:
        rng = Random(number)  # noqa: S311 - jitter
        await self._may_write.wait()
        while not self._is_ending:
            await trio.sleep(self._plan.pause * rng.uniform(0.5, 1.5))
            try:
                await kv.put(f"data/{number}", _VALUE)
                self._counts["writes"] += 1
            except Unavailable:
                self._counts["failed"] += 1


async def _until_all_members_answer(clients: list[KV]) -> None:
    """Wait for new answers. A call succeeds without the third member, so only the links show it."""
    began = trio.current_time()
    for kv in clients:
        while any(link.served < began for link in kv._whole.cluster.members()):  # noqa: ASYNC110
            await trio.sleep(_POLL_INTERVAL)


if __name__ == "__main__":
    raise_open_file_limit()
    trio.run(_Worker(Plan(*json.loads(sys.argv[1]))).run)
