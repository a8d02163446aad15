"""Members that miss writes: they are down, or the writer cannot reach them.

Most keys are written once and never read, so only catch-up can tell a member of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from random import Random
from typing import Any

import trio

from paxoskv import KV, PaxosKVError
from paxoskv.client.client import Client
from paxoskv.member.acceptor import _log_server
from paxoskv.member.acceptor._log_server import LogServer
from paxoskv.member.jobs import catchup
from paxoskv.member.jobs._learner import Learner
from paxoskv.member.storage import changelog
from paxoskv.wire.messages import LogPage, ReadLog

from .clients import PATIENCE
from .cluster import Cluster
from .machines import Machine
from .network import Network
from .processes import HERE
from .seams import replaced

PASS_INTERVAL = 4.0
"""Simulated seconds between two routine passes."""

WRITER = "writer"


class Absences:
    """Writes keys while members are away, and crashes members while they catch up.

    Attributes:
        seen: how often something happened that a run is meant to cover.
        reads: how many keys the members have looked up, and how many pages of entries they got.
    """

    def __init__(self, rng: Random, cluster: Cluster, network: Network) -> None:
        self.seen: Counter[str] = Counter()
        self.reads = 0
        self._rng = rng
        self._cluster = cluster
        self._network = network
        self._numbers = count()
        self._looked_up = trio.lowlevel.ParkingLot()
        self._learner = ""  # the member that has looked up or fetched a key last

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Make logs and pages small, and count what the members read."""
        read, find, fetch = LogServer.read, Client.find, Learner.fetch

        def counted_read(server: LogServer, request: ReadLog, reader: bytes, epoch: int) -> LogPage:
            page = read(server, request, reader, epoch)
            self.reads += bool(page.entries)
            has_jumped = page.cursor.after == "" and page.cursor.offset != request.cursor.offset
            if has_jumped and request.cursor != changelog.NOWHERE:
                self.seen["trimmed log" if request.cursor.epoch == epoch else "new epoch"] += 1
            return page

        def count_look_up() -> None:
            self.reads += 1
            self._learner = HERE.get()
            self._looked_up.unpark_all()

        async def counted_find(client: Client, *args: Any, **kwargs: Any) -> Any:
            count_look_up()
            return await find(client, *args, **kwargs)

        async def counted_fetch(learner: Learner, tops: dict[str, int], ask: Any) -> None:
            if tops:
                count_look_up()
            await fetch(learner, tops, ask)

        rng = self._rng
        with ExitStack() as stack:
            for owner, name, double in (
                (changelog, "MAX_LOG_BYTES", rng.choice((40, changelog.MAX_LOG_BYTES))),
                (changelog, "LOG_PAGE_BYTES", rng.choice((30, changelog.LOG_PAGE_BYTES))),
                (_log_server, "LISTED_KEYS", rng.choice((16, _log_server.LISTED_KEYS))),
                (catchup, "PASS_INTERVAL", PASS_INTERVAL),
                (LogServer, "read", counted_read),
                (Client, "find", counted_find),
                (Learner, "fetch", counted_fetch),
            ):
                stack.enter_context(replaced(owner, name, double))
            yield

    async def run(self, until: float, nursery: trio.Nursery) -> None:
        """Let one member after the other miss some writes. Members restart in ``nursery``."""
        HERE.set(WRITER)
        rng = self._rng
        while trio.current_time() < until:
            away = rng.choice(self._cluster.members)
            kind = rng.choice(("down", "down", "unreachable", "present"))
            if kind == "down":
                away.crash(power=rng.random() < 0.5)
            elif kind == "unreachable":
                self._network.block(WRITER, away.name)
            timeout = 1.0 + 4 * self._network.farthest  # to connect, and for both phases
            async with self._cluster.client(self._cluster.addresses, timeout, rng) as kv:
                async with trio.open_nursery() as writing:
                    for _ in range(3):
                        writing.start_soon(self._write, kv)
                if kind == "unreachable" or rng.random() < 0.5:  # its last commits are lost
                    self._network.kill(WRITER, power=True)
            self._network.light(WRITER)
            if kind == "unreachable":
                self._network.unblock(WRITER, away.name)
            await away.start(nursery)
            if kind == "down" and rng.random() < 0.7:
                await self._crash_in_catch_up(away, nursery)
            await trio.sleep(rng.uniform(0, 1))

    async def write_patiently(self) -> None:
        """Write a few keys, with a timeout that is long enough for the slowest network."""
        HERE.set(WRITER)
        async with self._cluster.client(self._cluster.addresses, PATIENCE, self._rng) as kv:
            await self._write(kv)

    async def _write(self, kv: KV) -> None:
        rng = self._rng
        with suppress(PaxosKVError):
            for _ in range(rng.randrange(1, 5)):
                number = next(self._numbers)
                key = f"k{number if rng.random() < 0.7 else rng.randint(0, number)}"
                await kv.put(key, number)
                if rng.random() < 0.2:
                    await kv.delete(key)

    async def _crash_in_catch_up(self, machine: Machine, nursery: trio.Nursery) -> None:
        with trio.move_on_after(2):
            await self._looked_up.park()
            while self._learner != machine.name:
                await self._looked_up.park()
            await trio.sleep(self._rng.expovariate(1.0) * self._network.latency())
            machine.crash(power=self._rng.random() < 0.5)
            self.seen["crash in catch-up"] += 1
        await machine.start(nursery)
