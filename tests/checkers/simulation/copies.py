"""Copies of data directories: those that are harmless, and those that must be refused (R10).

In every run, it is a violation if a member is refused although its disk is not an old copy, or if
it refuses a client although it has forgotten nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from itertools import count
from random import Random

import trio

from paxoskv import PaxosKVError
from paxoskv.member.storage.history import History

from .absences import WRITER
from .clients import PATIENCE
from .cluster import Cluster
from .disk import Image
from .machines import Machine
from .network import Network
from .observer import Observer
from .processes import HERE
from .survivors import REVERTED, ROLLED_BACK, Survivor

STORED = 2.0
"""Within how many seconds the members have stored a start, or have refused a member."""

_CLIENTS = 6
"""Of a block, with ten keys each. More keys could outrun the small pages of a reconfiguration."""

WITH_MEMORY = "snapshot with memory"

OLD_COPIES = (
    "initial directory", "stopped copy", "stopped copy without later writes", "snapshot",
    WITH_MEMORY,
)  # fmt: skip
"""What may be put in the place of a member's directory."""

EARLY, LATE, SLOW = "early evidence", "late evidence", "slow evidence"
"""An old copy finds its witnesses at once, or starts before them, or cannot reach them at first."""

_MOMENT = 1e-6  # seconds in which a member does all that takes no simulated time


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
        async with self._survivor(ROLLED_BACK) as survivor:
            self._stop(*machines)
            images = [machine.disk.image() for machine in machines]
            survivor.on_snapshot()
            await self._start(*machines)
            async with self.writing():
                await fail()
            await survivor.write()
            self._stop(*machines)
            survivor.on_rollback()
            for machine, image in zip(machines, images, strict=True):
                machine.disk.restore(image)
            for machine in self._rng.sample(machines, len(machines)):
                await self._start(machine)
                await trio.sleep(self._rng.choice((0.0, 1.5)))
        self.seen["all rolled back"] += 1

    async def revert_all(self) -> None:
        """Return to snapshots of all running members, with their memory.

        A client that has outlived this returns only when they have written more than they forgot.
        """
        machines = [*self._cluster.machines.values()]
        paths = [(REVERTED, machine.name) for machine in machines]
        async with self._survivor(REVERTED) as survivor:
            snapshots = [(each.disk.image(), _memory_of(each)) for each in machines]
            survivor.on_snapshot()
            await survivor.write()
            positions = {machine: machine.position for machine in self._cluster.members}
            self._stop(*machines)
            survivor.on_rollback()
            with self._blocked(paths):
                for machine, (image, memory) in zip(machines, snapshots, strict=True):
                    machine.disk.restore(image)
                    await self._resume(machine, memory)
                await self._write_beyond(positions)
        self.seen["all reverted"] += 1

    def _survivor(self, host: str) -> AbstractAsyncContextManager[Survivor]:
        return Survivor(host, Random(self._rng.random()), self._observer).running(self._cluster)

    async def roll_back_one(self) -> None:
        """Give a member an old copy. It must be refused, and its right directory accepted."""
        rng, network = self._rng, self._network
        network.weather = replace(network.fair, latency=0.005, jitter=0.005, spikes=0.0)
        victim, *others = rng.sample(self._cluster.members, len(self._cluster.members))
        kind = rng.choice(OLD_COPIES)
        self._stop(victim, *others)  # this ends the connections that were dropped silently
        await self._start(victim, *others)
        old, memory = await self._outdate(victim, kind)
        self._stop(victim, *others)
        right = victim.disk.image()
        self._put_back(victim, old)
        if kind == WITH_MEMORY:
            await self._revert(victim, memory, others)
        else:
            await self._start_old_copy(victim, kind, others)
        victim.disk.restore(right)
        victim.is_old_copy = False
        await self._start(victim)
        await trio.sleep(STORED)
        self.seen[kind] += 1

    async def _start_old_copy(self, victim: Machine, kind: str, others: list[Machine]) -> None:
        """Start an old copy at least twice. It must be refused each time, before it has voted."""
        how = self._rng.choice((EARLY, EARLY, LATE, SLOW))
        # The members of its old epoch may all be gone, or it may have been the only one.
        is_misled = kind == "initial directory" and others[0].host.acceptor.epoch > 0
        if how != EARLY:
            with self._blocked([(victim.name, each.name) for each in others if how == SLOW]):
                await self._start(victim, *others * (how == SLOW))
                async with self.writing(victim):
                    await trio.sleep(4.0)
            if not is_misled:
                self._check_no_vote(victim, kind)
        await self._start(*others)
        await trio.sleep(0.5)
        is_late = how != EARLY or is_misled
        if not is_late:
            for other in others[1:]:
                other.damage_attestations(self._rng)
        for _ in range(2):
            refusals = victim.refusals
            async with self.writing(victim):
                await self._start(victim)
                await trio.sleep(2 * STORED if is_late else STORED)
            if self._is_refused(victim, kind, refusals) and not is_misled:
                self._check_no_vote(victim, kind)
        self.seen[how] += 1

    async def _revert(self, victim: Machine, memory: History | None, others: list[Machine]) -> None:
        """Let a snapshot go on, and write more than it forgot before it reaches the others."""
        position, refusals = victim.position, victim.refusals
        assert memory is not None, f"{victim} did not serve at its snapshot"
        with self._blocked([(victim.name, each.name) for each in others]):
            await self._start(*others)
            await self._resume(victim, memory)
            await self._write_beyond({victim: position})
        await trio.sleep(2 * STORED)
        self._is_refused(victim, WITH_MEMORY, refusals)
        # The copy has served, so the others' own clients may know what the right directory lacks.
        self._stop(victim, *others)
        await self._start(*others)

    async def _outdate(self, machine: Machine, kind: str) -> tuple[Image, History | None]:
        """Return a copy of a disk and of the memory, once the others know that it is outdated."""
        await trio.sleep(STORED)
        if kind.startswith("stopped"):
            self._stop(machine)
        image = machine.disk.initial if kind == "initial directory" else machine.disk.image()
        memory = _memory_of(machine)
        await self._start(machine)
        # The stop may have swallowed a reply. The witness would then wait for its connection to
        # time out, and learn of this start too late.
        self._network.keep_alive()
        if "without" not in kind:
            await trio.sleep(0.5)
            await self._write_beyond({machine: machine.position})
        await trio.sleep(STORED)
        return image, memory

    async def _write_beyond(self, positions: dict[Machine, int]) -> None:
        """Write until the journals of these members have passed these positions."""
        with trio.fail_after(60):
            async with self.writing():
                while any(each.position <= at for each, at in positions.items()):  # noqa: ASYNC110
                    await trio.sleep(0.05)

    def _is_refused(self, machine: Machine, kind: str, before: int) -> bool:
        if machine.refusals == before:
            self._observer.violated(f"{machine} is not refused with its {kind}")
        return machine.refusals > before

    def _check_no_vote(self, machine: Machine, kind: str) -> None:
        if machine.position > machine.began_at:
            self._observer.violated(f"{machine} has voted with its {kind}")

    async def wipe_unnoticed(self) -> None:
        """Give a member its initial directory while nobody has evidence. It must learn all keys."""
        victim, *others = self._rng.sample(self._cluster.members, len(self._cluster.members))
        self._stop(victim, *others)  # the points that their own clients have are evidence too
        await self._start(*others)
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

    async def _resume(self, machine: Machine, memory: History | None) -> None:
        """Start a member. With its ``memory``, it knows of no start, and serves at once."""
        machine.memory = memory
        await self._start(machine)
        if memory is not None:
            while machine.memory is not None:  # noqa: ASYNC110 - until it has opened its disk
                await trio.sleep(_MOMENT)
            await trio.sleep(_MOMENT)
            machine.host.gate.open()

    @contextmanager
    def _blocked(self, paths: list[tuple[str, str]]) -> Iterator[None]:
        """Let no connection be made on these paths during a block, in either direction."""
        for path in paths:
            self._network.block(*path)
        yield
        for path in paths:
            self._network.unblock(*path)


def _memory_of(machine: Machine) -> History | None:
    """Return what a snapshot keeps of the memory of a member, if that serves."""
    serves = machine.is_started and machine.host.gate.is_open
    return deepcopy(machine.host.witness.history) if serves else None
