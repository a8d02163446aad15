"""Three members with TLS and two clients, under a load that repeats in cycles.

In a cycle, the clients create new keys and delete as many of the oldest, the last member is
restarted, and the deleted keys are purged. The other processes run throughout, because a restart
would hide what they have leaked.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import trio

from bench.harness import certificates
from bench.harness.cluster import Acceptor, measured_acceptors
from bench.harness.usage import disk, memory
from bench.workloads.keys import TIMEOUT
from paxoskv import open_kv

from . import caches, load
from .verdict import DESCRIPTORS, MEMORY, STORE, Cycle, trends


class Plan(NamedTuple):
    """The size of a run.

    Attributes:
        live: how many keys exist at a time. They must not fit into a member's caches.
        new: how many keys a cycle creates.
        unfilled: as :func:`.caches.unfilled`.
        interval: the seconds between two samples.
        periods: in how many periods something must grow, for the run to fail.
    """

    live: int = 200_000
    new: int = 50_000
    unfilled: Callable[[int, int], dict[str, float]] = caches.unfilled
    interval: float = 0.5
    periods: int = 3


async def run(plan: Plan, report: Callable[[str, Cycle], None]) -> list[Cycle]:
    """Fill the caches, and go on for a period of as many cycles and seconds. Return its cycles.

    A burst can raise a member's memory once, because the allocator keeps what was freed. A leak
    raises it in every period. So a period with growth is followed by another, up to a limit.

    ``report`` gets the progress and the samples after each cycle.
    """
    async with _open_cluster(plan) as cluster:
        began = trio.current_time()
        while unfilled := plan.unfilled(cluster.created, cluster.deleted):
            last = min(unfilled, key=unfilled.get)
            cycle = await cluster.cycle()
            report(f"{cluster.created:,} keys, filling {last} from {unfilled[last]:.0%}", cycle)
        keys, seconds = cluster.created, trio.current_time() - began
        for period in range(1, plan.periods + 1):
            cycles, end = [], trio.current_time() + seconds
            while len(cycles) * plan.new < keys or trio.current_time() < end:
                cycles.append(await cluster.cycle())
                report(f"{cluster.created:,} keys, period {period} with full caches", cycles[-1])
            if not any(each.grows for each in trends(cycles)):
                break
        return cycles


class _Cluster:
    """The processes, and how many keys the clients have ``created`` and ``deleted``."""

    def __init__(
        self, plan: Plan, members: list[Acceptor], clients: dict[str, trio.Process], tls: str
    ) -> None:
        self.created = self.deleted = 0
        self._plan, self._members, self._clients, self._tls = plan, members, clients, tls

    async def cycle(self) -> Cycle:
        """Run one cycle, and return its samples."""
        samples: Cycle = defaultdict(list)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sample, samples)
            await self._work()
            nursery.cancel_scope.cancel()
        return samples

    async def _work(self) -> None:
        plan, last = self._plan, self._members[-1]
        new = range(self.created, self.created + plan.new)
        old = range(self.deleted, max(0, new.stop - plan.live))
        missed = plan.new // 10
        await (last.kill() if self.created // plan.new % 2 else last.end())
        await self._order("create", new[:missed])
        self._members[-1] = await last.start_again()
        await self._order("create", new[missed:])
        await self._order("delete", old)
        addresses = [each.address for each in self._members]
        tls = certificates.client_context(self._tls)
        async with open_kv(addresses, timeout=TIMEOUT, ssl_context=tls) as kv:
            await kv.purge(load.PREFIX, enable=True)
        self.created, self.deleted = new.stop, old.stop

    async def _order(self, action: str, numbers: range) -> None:
        """Share a batch among the clients, and wait until they have done it."""
        for offset, client in enumerate(self._clients.values()):
            line = f"{action} {numbers.start + offset} {numbers.stop} {len(self._clients)}\n"
            await client.stdin.send_all(line.encode())
        for kind, client in self._clients.items():
            if not await client.stdout.receive_some():
                raise RuntimeError(f"the {kind} client has exited with {await client.wait()}")

    async def _sample(self, samples: Cycle) -> None:
        members = {f"member {number}": each for number, each in enumerate(self._members, 1)}
        lasting = {name: each.process for name, each in [*members.items()][:-1]}
        lasting |= {f"{kind} client": each for kind, each in self._clients.items()}
        while True:
            for name, process in lasting.items():
                if process.poll() is not None:
                    raise RuntimeError(f"{name} has exited with {process.returncode}")
                samples[MEMORY, name].append(memory(process.pid))
                samples[DESCRIPTORS, name].append(_descriptors(process.pid))
            for name, member in members.items():
                samples[STORE, name].append(disk(member.directory / "store"))
            await trio.sleep(self._plan.interval)


def _descriptors(pid: int) -> int:
    """Count the descriptors of a process, except those of live tables, whose number varies."""
    count = 0
    for each in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it was closed meanwhile
            count += each.readlink().suffix != ".sst"
    return count


@asynccontextmanager
async def _open_cluster(plan: Plan) -> AsyncIterator[_Cluster]:
    async with AsyncExitStack() as stack:
        tls = stack.enter_context(tempfile.TemporaryDirectory())
        certificates.create(Path(tls))
        names = certificates.CA, certificates.CERT, certificates.KEY
        files = certificates.Files(*(Path(tls, name) for name in names))
        members = await stack.enter_async_context(measured_acceptors(3, *files.options))
        addresses = [each.address for each in members]
        clients = {
            kind: await stack.enter_async_context(_open_client(kind, tls, *addresses))
            for kind in load.KINDS
        }
        yield _Cluster(plan, members, clients, tls)


@asynccontextmanager
async def _open_client(*arguments: str) -> AsyncIterator[trio.Process]:
    process = await trio.lowlevel.open_process(
        [sys.executable, "-m", load.__name__, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            await process.stdin.aclose()
            await process.stdout.aclose()
