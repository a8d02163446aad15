"""Purges during the faults, and jobs for them to forget. The simulation runs them too."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random
from unittest.mock import patch

import trio

from paxoskv import KV, Compacted, Entry, Unavailable, VersionTaken, WrongCluster
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.admin import purging
from paxoskv.client.admin.decisions import end_step
from paxoskv.client.client import Client

from .keys import AUDIT, BANK, EXPIRING, HTTP, LOCK, PERMANENT, QUEUE, SEMAPHORE, UNRECORDED
from .tenants import NAMESPACE

JOBS = f"{UNRECORDED}jobs/"
"""The prefix of the keys that only this module writes."""

OTHERS = LOCK, SEMAPHORE, EXPIRING, PERMANENT, HTTP, NAMESPACE, QUEUE, BANK, AUDIT
"""Prefixes of other workloads, whose own checks must hold under purges."""


@dataclass
class _Job:
    """A key with a single writer: its last known entry, and the writes of unknown outcome since."""

    known: Entry
    maybe: set[int | None] = field(default_factory=set)


class Purges:
    """Creates and deletes jobs, while two purges run at once and are often cancelled or killed.

    No live job may vanish, no deleted one may return, and no version may be written twice.

    Args:
        connect: opens a new client.
        violated: is called with each problem.
        done: counts how many keys were "purged", and the "interrupted steps".
        others: further prefixes to purge.
        marker: a cluster that lacks this key is left alone.
    """

    def __init__(
        self,
        rng: Random,
        connect: Callable[[], AbstractAsyncContextManager[KV]],
        violated: Callable[[str], None],
        done: Counter[str],
        *,
        others: Sequence[str] = OTHERS,
        marker: str | None = None,
    ) -> None:
        self._done = done
        self._rng = rng
        self._connect = connect
        self._violated = violated
        self._others = others
        self._marker = marker
        self._jobs = [_Job(Entry(f"{JOBS}{n}", -1, None, deleted=True)) for n in range(6)]
        self._values = count()

    async def run(self, pause: float = 0.5) -> None:
        """Work until cancelled, with up to ``pause`` seconds between two purges."""
        tasks = (self._work, 0.1), (self._purge, pause), (self._purge, 4 * pause)
        with patch.object(purging, "end_step", self._abort_or_die):
            async with trio.open_nursery() as nursery:
                for step, most in tasks:
                    nursery.start_soon(self._repeat, step, most)

    async def _abort_or_die(self, client: Client, step: int) -> None:
        """Let half of the interrupted purges leave their step behind, as killed ones do."""
        self._done["interrupted steps"] += 1
        if self._rng.random() < 0.5:
            await end_step(client, step)

    async def finish(self) -> None:
        """Once all is healed, check that a purge succeeds, and has done no harm."""
        async with self._connect() as kv:
            key = f"{JOBS}last"
            await kv.put(key, 0)
            await kv.delete(key)
            await kv.purge(JOBS, enable=True)
            if len(versions := await kv.history(key)) != 1:
                self._violated(f"a purge has left {versions}")
            for job in self._jobs:
                await self._look(kv, job)

    async def _repeat(self, step: Callable[[KV], Awaitable[None]], pause: float) -> None:
        while True:
            await trio.sleep(self._rng.uniform(0, pause))
            with suppress(Unavailable, WrongCluster):
                async with self._connect() as kv:
                    while self._marker is None or await kv.get(self._marker):
                        await step(kv)
                        await trio.sleep(self._rng.uniform(0, pause))

    async def _purge(self, kv: KV) -> None:
        rng = self._rng
        prefix = rng.choice((JOBS, JOBS, f"{JOBS}1", *rng.choices(self._others, k=2)))
        with trio.move_on_after(rng.choice((60, 60, 10 ** rng.uniform(-2, 0)))):
            self._done.update(purged=await kv.purge(prefix, enable=True))

    async def _work(self, kv: KV) -> None:
        await map_concurrently(lambda job: self._change(kv, job), self._rng.sample(self._jobs, 2))
        listed = {entry.key: entry.val async for entry in kv.scan(JOBS)}
        for job in self._jobs:
            if listed.get(job.known.key) not in {job.known.val, *job.maybe}:
                self._violated(f"a scan has {listed.get(job.known.key)} for {job}")

    async def _look(self, kv: KV, job: _Job) -> None:
        known = job.known
        now = await kv.latest(known.key) or Entry(known.key, -1, None, deleted=True)
        if now != known:
            is_explained = now.val in job.maybe or (now.deleted and known.deleted)
            if now.ver <= known.ver or not is_explained:
                self._violated(f"{job} has become {now}")
            job.known, job.maybe = now, set()

    async def _change(self, kv: KV, job: _Job) -> None:
        await self._look(kv, job)
        key, ver = job.known.key, job.known.ver
        with suppress(Compacted, VersionTaken):
            if ver >= 0 and self._rng.random() < 0.2:  # as a client that has paused for long
                late = await kv.set(key, self._rng.randint(0, ver), -1)
                self._violated(f"a version is used again: {late} after {job}")
            val = next(self._values) if job.known.deleted else None
            job.maybe.add(val)
            write = kv.delete(key, ver + 1) if val is None else kv.set(key, ver + 1, val)
            # None: an earlier attempt of another client, or a purge, has written that tombstone.
            job.known = await write or Entry(key, ver + 1, None, deleted=True)
            job.maybe = set()
