"""Transactions of a bank on a job queue: they create jobs, and mostly fail to change them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import count
from random import Random

import trio

from paxoskv import KV, Delete, Entry, Put, Unavailable
from paxoskv._base.tasks import unwrapped
from paxoskv.intents import intent_of
from paxoskv.locks.claims.selection import LOCK_SUFFIX
from tests.checkers.chaos.claims import PREFIX
from tests.checkers.chaos.keys import QUEUE
from tests.checkers.linearizability.history import Event

from .observer import Observer

COMPARED = "compared"
"""The key whose change makes an attempt abort."""

JOBS = QUEUE + PREFIX


async def transact_and_abort(kv: KV, writes: Mapping[str, Put | Delete]) -> None:
    """Make one attempt at some writes. It aborts, unless a write of ``COMPARED`` is too slow."""

    def once(_: object) -> Mapping[str, Put | Delete] | None:
        if has_run.is_set():
            return None
        has_run.set()
        nursery.start_soon(disturb)
        return writes

    async def disturb() -> None:
        with suppress(Unavailable):  # the caller could settle nothing of its own with that error
            await kv.put(COMPARED, trio.current_time())

    has_run = trio.Event()
    with unwrapped():
        async with trio.open_nursery() as nursery:
            await kv.transact([*writes, COMPARED], once)


async def work_as_clerk(kv: KV, name: str, rng: Random) -> None:
    """Create and touch jobs until cancelled. No two writes have the same value."""

    def new_job() -> dict[str, Put | Delete]:
        serial = next(serials)
        return {f"{JOBS}{serial:04}.{name}": Put([name, serial])}

    def touch(job: Entry) -> dict[str, Put | Delete]:
        return {job.key: rng.choice((Delete(), Put([name, next(serials)])))}

    serials = count()
    while True:
        with suppress(Unavailable):
            jobs = [each async for each in kv.scan(JOBS) if not each.key.endswith(LOCK_SUFFIX)]
            writes = touch(rng.choice(jobs)) if jobs and rng.random() < 0.8 else new_job()
            writes |= new_job() if rng.random() < 0.3 else {}
            if rng.random() < (0.1 if jobs else 0.8):
                await kv.transact([], lambda _, writes=writes: writes)
            else:
                await transact_and_abort(kv, writes)
        await trio.sleep(rng.expovariate(5))


def job_events(observer: Observer) -> Iterator[Event]:
    """Yield what transactions have done to jobs. A job that they have deleted counts as done."""
    for (key, ver), chosen in observer.chosen.items():
        intent, outcome = intent_of(chosen.proposal.value), observer.chosen.get((key, ver + 1))
        if key.startswith(JOBS) and intent and outcome and outcome.proposal.value == intent.after:
            job = {"who": "a clerk", "key": key.removeprefix(QUEUE)}
            if intent.after is None:
                yield job | {"event": "succeeded", "ver": ver - 1}
            else:
                yield job | {"event": "put", "ver": ver + 1}
