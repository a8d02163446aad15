"""``members``: how long the replacement of a dead member takes, and what it costs the writers.

One of three acceptors is killed, and ``paxoskv members`` replaces it. Meanwhile, callers put to
some of the keys as fast as they can.
"""

from __future__ import annotations

import subprocess
from itertools import pairwise
from random import Random
from typing import Any, Final

import trio

from bench.harness.cluster import (
    PAXOSKV,
    Acceptor,
    free_addresses,
    run_command,
    start_acceptor,
)
from bench.harness.progress import shown
from bench.workloads.keys import TIMEOUT, key
from paxoskv import KV, open_kv

from .growth import VALUE

CALLERS: Final = 16
"""How many callers write meanwhile, as fast as they can."""

BUSY_KEYS: Final = 1000
"""How many of the keys they write."""


async def measure_replacement(
    acceptors: list[Acceptor], keys: int, seconds: float
) -> dict[str, Any]:
    """Kill one of three members, and replace it with the command while callers write.

    Args:
        acceptors: the members. The last one is replaced in this list.
        keys: how many keys the cluster has.
        seconds: how long the callers write before the command begins.

    Returns:
        ``keys``; the seconds of the ``copy`` and of the ``change``; the puts per second ``before``
        and ``during`` the copy; and the longest gap between two puts, in ms, in the copy
        (``gap``) and from then on (``later_gap``).
    """
    addresses, lost = [each.address for each in acceptors], acceptors[-1]
    await lost.kill()
    cluster = f"--cluster={','.join(addresses)}"
    new = str(*free_addresses(1))
    directory = lost.directory.with_name(f"after-{lost.directory.name}")
    await run_command("join", cluster, str(directory), new)
    acceptors[-1] = await start_acceptor(directory)
    puts: list[float] = []
    async with open_kv(addresses, timeout=TIMEOUT) as kv, trio.open_nursery() as nursery:
        for seed in range(CALLERS):
            nursery.start_soon(_put, kv, Random(seed), puts)  # noqa: S311 - no secret
        await trio.sleep(2 * seconds)  # the first half is to warm up
        began = trio.current_time()
        copied, ended = await _change(cluster, "--add", new, "--remove", lost.address)
        await trio.sleep(seconds / 4)
        nursery.cancel_scope.cancel()
        puts.append(trio.current_time())
    gaps = [(after, 1e3 * (after - before)) for before, after in pairwise(puts)]
    return {
        "keys": keys,
        "copy": copied - began,
        "change": ended - copied,
        "before": sum(began - seconds <= each < began for each in puts) / seconds,
        "during": sum(began <= each < copied for each in puts) / (copied - began),
        "gap": max((gap for end, gap in gaps if began < end < copied), default=0.0),
        "later_gap": max(gap for end, gap in gaps if end >= copied),
    }


async def _put(kv: KV, rng: Random, puts: list[float]) -> None:
    while True:
        await kv.put(key(rng.randrange(BUSY_KEYS)), VALUE)
        puts.append(trio.current_time())


async def _change(*options: str) -> tuple[float, float]:
    """Run `paxoskv members`, and return when the change began and when it was over."""
    said: dict[str, float] = {"": 0.0}  # the time of each line of output

    async def run(task_status: trio.TaskStatus[trio.Process]) -> None:
        command = [*PAXOSKV, "members", *options]
        await trio.run_process(
            command,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            check=False,
            task_status=task_status,
        )

    async with shown(lambda: f"members: {next(reversed(said))}"), trio.open_nursery() as nursery:
        process = await nursery.start(run)
        async with process.stderr:
            async for lines in process.stderr:
                said |= dict.fromkeys(lines.decode().splitlines(), trio.current_time())
    if process.returncode:
        raise RuntimeError(next(reversed(said)))
    return said["the change has begun"], said["the change is over"]
