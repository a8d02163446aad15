"""Copies of data directories: those that are harmless, and those that must be refused (R10).

In every run, it is a violation if a member is refused although its disk is not an old copy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import count
from random import Random

import trio

from paxoskv import PaxosKVError

from .absences import WRITER
from .clients import PATIENCE
from .cluster import Cluster
from .disk import Image
from .machines import Machine
from .network import Network
from .observer import Observer
from .processes import HERE

STORED = 2.0
"""Within how many seconds the members have stored a start, or have refused a member."""

_CLIENTS = 6
"""Of a block, with ten keys each. More keys could outrun the small pages of a reconfiguration."""

OLD_COPIES = "initial directory", "stopped copy", "stopped copy without later writes", "snapshot"
"""What may be put in the place of a member's directory."""


class Copies:
    """Copies the disks of a cluster, and puts the copies back.

    Args:
        rng: draws everything.
        cluster, network, observer: those of the run.
        nursery: where acceptors run.

    Attributes:
        seen: how often something happened that a run is meant to cover.
    """

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        observer: Observer,
        nursery: trio.Nursery,
    ) -> None:
        self.seen: Counter[str] = Counter()
        self._rng = rng
        self._cluster = cluster
        self._network = network
        self._observer = observer
        self._nursery = nursery
        self._numbers = count()

    @asynccontextmanager
    async def writing(self, seed: Machine | None = None) -> AsyncIterator[None]:
        """Let a client write new keys during a block. With a ``seed``, it needs no other member."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write, seed)
            yield
            nursery.cancel_scope.cancel()

    async def write_patiently(self) -> None:
        """Write a few keys, with a timeout that is long enough for the slowest network."""
        await self._write(None, clients=1, patience=PATIENCE)

    async def _write(
        self, seed: Machine | None, clients: int = _CLIENTS, patience: float = 0.5
    ) -> None:
        HERE.set(WRITER)
        rng = Random(self._rng.random())
        patience += 4 * self._network.farthest  # to connect, and for both phases
        for _ in range(clients):
            addresses = self._cluster.addresses if seed is None else [str(seed.address)]
            async with self._cluster.client(addresses, patience, rng) as kv:
                for _ in range(10):
                    with suppress(PaxosKVError):
                        await kv.set(f"k{next(self._numbers)}", 0, 0)
                    await trio.sleep(rng.uniform(0, 0.2))

    async def roll_back_all(self, fail: Callable[[], Awaitable[None]]) -> None:
        """Copy all directories while all are stopped, and return to those copies later."""
        machines = [*self._cluster.machines.values()]
        self._stop(*machines)
        images = [machine.disk.image() for machine in machines]
        await self._start(*machines)
        async with self.writing():
            await fail()
        self._stop(*machines)
        for machine, image in zip(machines, images, strict=True):
            machine.disk.restore(image)
        for machine in self._rng.sample(machines, len(machines)):
            await self._start(machine)
            await trio.sleep(self._rng.choice((0.0, 1.5)))
        self.seen["all rolled back"] += 1

    async def roll_back_one(self) -> None:
        """Give a member an old copy. It must be refused twice, and its right directory accepted."""
        rng, network = self._rng, self._network
        network.weather = replace(network.fair, latency=0.005, jitter=0.005, spikes=0.0)
        victim, *others = rng.sample(self._cluster.members, len(self._cluster.members))
        kind = rng.choice(OLD_COPIES)
        self._stop(victim, *others)  # this ends the connections that were dropped silently
        await self._start(victim, *others)
        old = await self._outdate(victim, kind)
        self._stop(victim, *others)
        right = victim.disk.image()
        self._put_back(victim, old)
        is_late = rng.random() < 0.5
        if is_late:
            await self._start(victim)
            async with self.writing(victim):
                await trio.sleep(4.0)
        await self._start(*others)
        await trio.sleep(0.5)
        # With no other member of its old epoch to ask, it is late too.
        is_late = is_late or (kind == "initial directory" and others[0].host.acceptor.epoch > 0)
        if not is_late:
            for other in others[1:]:
                other.damage_attestations(rng)
        for _ in range(2):
            await self._expect_refusal(victim, kind, is_late=is_late)
        victim.disk.restore(right)
        victim.is_old_copy = False
        await self._start(victim)
        await trio.sleep(STORED)
        self.seen[kind] += 1
        self.seen["late evidence" if is_late else "early evidence"] += 1

    async def _outdate(self, machine: Machine, kind: str) -> Image:
        """Return a copy of a disk, once the other members know that it is outdated."""
        await trio.sleep(STORED)
        if kind.startswith("stopped"):
            self._stop(machine)
        image = machine.disk.initial if kind == "initial directory" else machine.disk.image()
        await self._start(machine)
        # The stop may have swallowed a reply. The witness would then wait for its connection to
        # time out, and learn of this start too late.
        self._network.keep_alive()
        if "without" not in kind:
            await trio.sleep(0.5)
            position = machine.position
            with trio.fail_after(60):
                async with self.writing():
                    while machine.position == position:  # noqa: ASYNC110 - nothing announces it
                        await trio.sleep(0.05)
        await trio.sleep(STORED)
        return image

    async def _expect_refusal(self, machine: Machine, kind: str, *, is_late: bool) -> None:
        refusals = machine.refusals
        async with self.writing(machine):
            await self._start(machine)
            await trio.sleep(2 * STORED if is_late else STORED)
        if machine.refusals == refusals:
            self._observer.violated(f"{machine} is not refused with its {kind}")
        elif not is_late and machine.position > machine.began_at:
            self._observer.violated(f"{machine} has voted with its {kind}")

    async def wipe_unnoticed(self) -> None:
        """Give a member its initial directory while nobody has evidence. It must learn all keys."""
        victim, *others = self._rng.sample(self._cluster.members, len(self._cluster.members))
        self._stop(victim)
        await trio.sleep(0.5)
        for other in others:
            other.damage_attestations(self._rng)
        self._put_back(victim, victim.disk.initial)
        await self._start(victim)
        async with self.writing():  # so that its store is no longer empty after the crash
            await trio.sleep(self._rng.uniform(0, 1))
        self._stop(victim)
        await self._start(victim)
        # The copy takes two round trips for each page, and a page may have only two keys.
        await trio.sleep(10 + 2 * len(self._observer.chosen) * self._network.farthest)
        self._observer.check_spread(victim)

    def _put_back(self, machine: Machine, image: Image) -> None:
        self._network.trace.note(machine.name, "gets an old copy")
        machine.disk.restore(image)
        machine.is_old_copy = True

    def _stop(self, *machines: Machine) -> None:
        for machine in machines:
            machine.crash(power=self._rng.random() < 0.5)
            self._network.light(machine.name)

    async def _start(self, *machines: Machine) -> None:
        for machine in machines:
            await machine.start(self._nursery)
