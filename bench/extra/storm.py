"""``python -m bench storm``: how soon many TLS clients are back at a member that has restarted.

Each client has its own connections, and writes a key of its own; some also keep a lease. A client
is *back* once the restarted member has answered one of its requests, so the time includes the wait
for its next write. The defaults leave two cores some time to spare, since the clients share them.
"""

from __future__ import annotations

import json
import math
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from subprocess import PIPE
from tempfile import TemporaryDirectory
from typing import Final

import click
import trio

from bench.harness.certificates import CA, CERT, KEY, Files, create
from bench.harness.cluster import Acceptor, measured_acceptors
from bench.harness.progress import say
from bench.harness.running import run_measurement

from .storm_worker import Plan

CLIENTS_PER_PROCESS: Final = 125

DOWNTIME: Final = 1.0
"""Seconds between the kill and the start."""

PHASE_TIMEOUT: Final = 300.0
"""After so many seconds, the clients count as locked out."""

_SECONDS: Final = click.FloatRange(0)


@click.command(context_settings={"show_default": True})
@click.option("--clients", type=click.IntRange(1), default=500, help="How many.")
@click.option("--leases", type=click.IntRange(0), default=100, help="How many keep a lease.")
@click.option("--ttl", type=click.FloatRange(1), default=10.0, help="Of each lease, in seconds.")
@click.option("--pause", type=_SECONDS, default=5.0, help="Seconds between a client's writes.")
def storm(clients: int, leases: int, ttl: float, pause: float) -> None:
    """Kill and restart one of three members, under TLS clients that write and hold leases."""
    with TemporaryDirectory() as tls:
        create(Path(tls))
        click.echo(run_measurement(partial(_measure, tls, clients, leases, ttl, pause)))


async def _measure(tls: str, clients: int, leases: int, ttl: float, pause: float) -> str:
    files = Files(Path(tls, CA), Path(tls, CERT), Path(tls, KEY))
    async with measured_acceptors(3, *files.options) as acceptors, trio.open_nursery() as nursery:
        addresses, workers = [each.address for each in acceptors], []
        processes = math.ceil(clients / CLIENTS_PER_PROCESS)
        for first in range(processes):
            numbers = [*range(first, clients, processes)]
            plan = Plan(addresses, tls, numbers, leases, ttl, pause)
            command = [sys.executable, "-m", Plan.__module__, json.dumps(plan)]
            run = partial(trio.run_process, command, stdin=PIPE, stdout=PIPE)
            workers.append(await nursery.start(run))
        result = await _restart(acceptors, workers, ttl)
    return f"{clients} clients {result}"


async def _restart(acceptors: list[Acceptor], workers: list[trio.Process], ttl: float) -> str:
    await _reports(workers)
    say("all clients are connected")
    await _begin_next_phase(workers)
    await _reports(workers)
    say("all clients write")
    await trio.sleep(ttl / 2)  # renewals open further connections
    await acceptors[-1].kill()
    await trio.sleep(DOWNTIME)
    await _begin_next_phase(workers)
    began = trio.current_time()
    acceptors[-1] = await acceptors[-1].start_again()
    listening = trio.current_time() - began
    await _reports(workers)
    back = trio.current_time() - began
    say("all clients are back")
    await trio.sleep(ttl)  # a lease that the storm has harmed ends within this time
    await _begin_next_phase(workers)
    counts = await _reports(workers)
    return (
        f"were back {back:.1f} s after the member's start, which took {listening:.1f} s; "
        f"{counts['lost']} leases were lost; "
        f"{counts['writes']:,} writes succeeded, and {counts['failed']:,} failed"
    )


async def _begin_next_phase(workers: list[trio.Process]) -> None:
    for each in workers:
        assert each.stdin is not None
        await each.stdin.send_all(b"\n")


async def _reports(workers: list[trio.Process]) -> Counter[str]:
    """Wait until every worker has ended its phase, and return the sums of their counts."""
    counts: Counter[str] = Counter()
    with trio.fail_after(PHASE_TIMEOUT):
        for each in workers:
            assert each.stdout is not None
            line = b""
            while not line.endswith(b"\n"):
                if not (data := await each.stdout.receive_some()):
                    raise RuntimeError("a process with clients has failed")
                line += data
            counts.update(json.loads(line))
    return counts
