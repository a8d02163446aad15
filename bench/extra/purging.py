"""``python -m bench purge``: a job queue that purges does not grow, and what the purges cost.

Each job creates a key of its own, takes a lock with a name of its own, and deletes the key. So it
leaves two deleted keys. With ``--workers``, the jobs wait in a queue, and clients ``claim`` them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from time import process_time
from typing import Final

import click
import trio

from bench.harness.cluster import (
    Acceptor,
    free_addresses,
    measured_acceptors,
    run_command,
    start_acceptor,
)
from bench.harness.usage import cpu_time
from bench.workloads.keys import TIMEOUT, for_each
from paxoskv import KV, open_kv
from paxoskv._base.tasks import map_concurrently
from paxoskv.status import cluster_status

from .workloads.growth import VALUE

PREFIX: Final = "jobs/"
QUEUE: Final = f"{PREFIX}queued/"
OPEN_JOBS: Final = 100
WORKERS: Final = 64


@click.command()
@click.option(
    "--jobs", type=click.IntRange(1), default=200_000, show_default=True, help="How many in all."
)
@click.option(
    "--every",
    type=click.IntRange(1),
    default=20_000,
    show_default=True,
    help="After how many jobs to purge. Each job leaves two deleted keys.",
)
@click.option(
    "--workers",
    type=click.IntRange(1),
    help="Queue all jobs up to the next purge first, let so many clients claim them, and print "
    "their writes and rounds per job.",
)
@click.option(
    "--backlog",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    help="With --workers: how many further jobs wait in the queue all the time.",
)
def purge(jobs: int, every: int, workers: int | None, backlog: int) -> None:
    """Run a job queue with purges, and compare its cluster after the first and the last one.

    CPU times are those of the client and the three members together.
    """
    if backlog and workers is None:
        raise click.UsageError("--backlog needs --workers")
    trio.run(_measure, jobs, every, workers, backlog)


async def _measure(jobs: int, every: int, workers: int | None, backlog: int) -> None:
    states = []
    async with (
        measured_acceptors() as acceptors,
        open_kv([each.address for each in acceptors], timeout=TIMEOUT) as kv,
    ):
        for number in range(OPEN_JOBS):
            await kv.create(f"{PREFIX}open/{number}", VALUE)
        for first in range(0, jobs, every):
            numbers = range(first, min(first + every, jobs))
            async with _timed(f"jobs {first + 1:,} to {numbers.stop:,}", acceptors):
                if workers is None:
                    await for_each(iter(numbers), partial(_job, kv), WORKERS)
                else:
                    await _claim(kv, acceptors, numbers, workers, backlog)
            async with _timed(f"purge of {2 * len(numbers):,} keys", acceptors):
                if (count := await kv.purge(PREFIX, enable=True)) != 2 * len(numbers):
                    click.echo(f"it has forgotten {count:,} keys")
            if first == 0 or numbers.stop == jobs:
                states.append(await _state(kv, acceptors))
    for name, before in states[0].items():
        after = states[-1][name]
        click.echo(
            f"{name}: {before:.3g} after the first purge, {after:.3g} at the end "
            f"({after / before:.2f}x)"
        )


def _key(number: int) -> str:
    return f"{QUEUE}{number:09}"


async def _job(kv: KV, number: int) -> None:
    key = _key(number)
    await kv.create(key, VALUE)
    async with kv.lock(f"{PREFIX}locks/{number:09}", ttl=TIMEOUT):
        await kv.delete(key)


async def _claim(
    kv: KV, acceptors: Sequence[Acceptor], numbers: range, workers: int, backlog: int
) -> None:
    """Queue jobs, let workers with a client each claim as many, and print what that cost them."""
    done: set[str] = set()
    turns, queued = iter(numbers), range(numbers.stop + backlog)

    async def put(number: int) -> None:
        await kv.create(_key(number), VALUE)

    async def work(_: int) -> int:
        async with open_kv([each.address for each in acceptors], timeout=TIMEOUT) as worker:
            for _ in turns:
                async with worker.claim(QUEUE, ttl=TIMEOUT) as job:
                    done.add(job.entry.key)
            return worker.rounds

    await for_each(iter(queued[-len(numbers) :] if numbers.start else queued), put, WORKERS)
    before = await _versions(kv, queued)
    rounds = sum(await map_concurrently(work, range(workers)))
    writes = await _versions(kv, queued) - before
    if len(done) != len(numbers):
        raise click.ClickException(f"{len(numbers) - len(done):,} jobs have run twice")
    click.echo(
        f"{workers} workers, {backlog + len(done):,} to {backlog:,} waiting jobs: "
        f"{writes / len(done):.1f} writes and {rounds / len(done):.1f} rounds per job"
    )


async def _versions(kv: KV, numbers: range) -> int:
    """Return how many versions the keys of some jobs and of their locks have had in all."""
    counts = []

    async def count(number: int) -> None:
        for key in _key(number), f"{_key(number)}#lock":
            latest = await kv.latest(key)
            counts.append(latest.ver + 1 if latest else 0)

    await for_each(iter(numbers), count, WORKERS)
    return sum(counts)


@asynccontextmanager
async def _timed(what: str, acceptors: Sequence[Acceptor]) -> AsyncIterator[None]:
    def used() -> float:
        return process_time() + sum(cpu_time(each.process.pid) for each in acceptors)

    began, before = trio.current_time(), used()
    yield
    click.echo(f"{what}: {trio.current_time() - began:.2f} s, CPU {used() - before:.2f} s")


async def _state(kv: KV, acceptors: list[Acceptor]) -> dict[str, float]:
    """Measure the largest member and a backup. Then replace the last member, also in this list."""
    addresses, lost = [each.address for each in acceptors], acceptors[-1]
    members = (await cluster_status(addresses, TIMEOUT)).acceptors
    options = f"--cluster={','.join(addresses)}", f"--timeout={TIMEOUT}"
    directory = lost.directory.with_name(f"after-{lost.directory.name}")
    tables, began = max(map(_table_bytes, acceptors)), trio.current_time()
    await run_command("backup", f"{directory}.backup", *options)
    backup = trio.current_time() - began
    await lost.kill()
    new, began = str(*free_addresses(1)), trio.current_time()
    await run_command("join", str(directory), new, *options)
    acceptors[-1] = await start_acceptor(directory)
    await kv.change_members(add=[new], remove=[lost.address])
    return {
        "keys": max(each.keys for each in members),
        "store in MB": tables / 1e6,
        "with the engine's own logs, which are bounded": max(each.size for each in members) / 1e6,
        "backup in s": backup,
        "replacement in s": trio.current_time() - began,
    }


def _table_bytes(acceptor: Acceptor) -> int:
    files = (acceptor.directory / "store").iterdir()
    return sum(each.stat().st_size for each in files if each.suffix in {".sst", ".sqlite"})
