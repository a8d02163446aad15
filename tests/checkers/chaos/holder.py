"""A process that holds locks and keeps values, and records when it relied on them.

The simulation and the model checker use it as well.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from random import Random
from typing import NamedTuple

import trio

from paxoskv import KV, LeaseLost, LockTimeout, Unavailable
from paxoskv.locks import Block, TrioHeld
from tests.checkers.linearizability.history import Event
from tests.checkers.linearizability.holds import Hold

from .keys import LOCK, PERMITS, SEMAPHORE

LOOKS = 5
"""How often in a ttl a block records that it still runs."""


class Skew(NamedTuple):
    """How the clock of a process differs from the true one."""

    offset: float
    speed: float

    def shown(self, true: float) -> float:
        return self.offset + self.speed * true

    def true(self, shown: float) -> float:
        return (shown - self.offset) / self.speed


@dataclass
class Holder:
    """The blocks of one process.

    Attributes:
        kv: its client.
        name: its name, which no other process has.
        clock: the true time.
        skew: how its ``leases.now`` differs from that.
        write: records the events of its blocks.
        tolerated: the errors that faults may cause, besides ``Unavailable``.
        is_cancelled: whether a block is cancelled as soon as it loses what it holds. If not, it
            looks at ``Held.lost``.
        connect: opens another client, to close it while a block waits or runs; None: it never does.
        pace: scales how long its blocks and the pauses between them last.
        all_calls: whether it also takes permits, changes kept values, and waits for losses.
    """

    kv: KV
    name: str
    clock: Callable[[], float]
    skew: Skew
    write: Callable[[Event], object]
    tolerated: tuple[type[Exception], ...] = ()
    is_cancelled: bool = True
    connect: Callable[[], AbstractAsyncContextManager[KV]] | None = None
    pace: float = 1.0
    all_calls: bool = False
    _locks: dict[tuple[float, float], Block] = field(default_factory=dict, init=False)

    async def step(self, rng: Random, ttls: Sequence[float]) -> None:
        """Run a block that is drawn at random, and sometimes cancel it or close its client."""
        if self.connect is not None and rng.random() < 0.15:
            async with trio.open_nursery() as nursery, self.connect() as kv:
                visitor = replace(self, kv=kv)
                visitor.is_cancelled &= rng.random() < 0.5
                nursery.start_soon(visitor._visit, rng, ttls)
                await trio.sleep(rng.random() * min(ttls))
        else:
            await self._any_block(rng, ttls)
        await trio.sleep(rng.random() * min(ttls) / 2 * self.pace)

    async def _visit(self, rng: Random, ttls: Sequence[float]) -> None:
        with suppress(trio.ClosedResourceError):
            await self._any_block(rng, ttls)

    async def _any_block(self, rng: Random, ttls: Sequence[float]) -> None:
        ttl = rng.choice(ttls)
        seconds = ttl * rng.choice((0.0, 0.1, 0.5, 2.0)) * rng.random() * self.pace
        with trio.move_on_after(rng.expovariate(1 / ttl) if rng.random() < 0.2 else math.inf):
            if rng.random() < 0.2:
                key = f"{LOCK}.{rng.randbytes(8).hex()}"
                await self.keep(key, ttl, seconds, restore=rng.random() < 0.5)
            elif self.all_calls and rng.random() < 0.6:
                n = rng.choice((PERMITS - 1, PERMITS, PERMITS))
                await self.permit(ttl, seconds, rng.choice((0.0, ttl, math.inf, math.inf)), n)
            else:
                await self.lock(ttl, seconds, rng.choice((0.0, ttl, math.inf, math.inf)))

    async def lock(self, ttl: float, seconds: float, wait: float = math.inf) -> bool:
        """Hold the lock for so many seconds. Return whether all went well."""
        lock = self.kv.lock(LOCK, ttl=ttl, wait=wait, owner=self.name)
        if isinstance(lock, Block):
            lock = self._locks.setdefault((ttl, wait), lock)  # all its tasks share one
        return await self.hold(lock, ttl, seconds)

    async def permit(
        self, ttl: float, seconds: float, wait: float = math.inf, n: int = PERMITS
    ) -> bool:
        """Hold a permit of the semaphore for so many seconds. Return whether all went well."""
        permit = self.kv.semaphore(SEMAPHORE, n, ttl=ttl, wait=wait, owner=self.name)
        return await self.hold(permit, ttl, seconds)

    async def keep(self, key: str, ttl: float, seconds: float, *, restore: bool = False) -> bool:
        """Keep a value that looks like a line of one. Return whether all went well."""
        kept = self.kv.keep(key, [self.name], ttl=ttl, restore=restore)
        return await self.hold(kept, ttl, seconds, restore=restore, changes=self.all_calls)

    async def hold(
        self,
        block: AbstractAsyncContextManager[TrioHeld],
        ttl: float,
        seconds: float,
        *,
        restore: bool = False,
        changes: bool = False,
    ) -> bool:
        """Run any block for so many seconds, and record it. Return whether all went well."""

        def begin() -> Hold:
            return Hold(held.key, self.clock(), self.name, held.token, ttl, -math.inf, -math.inf)

        if isinstance(block, Block) and not self.is_cancelled:
            block = _uncancelled(block)
        in_time = False
        try:
            async with block as held:
                hold = begin()
                end = hold.began + seconds
                try:
                    while (now := self.clock()) < end:
                        lost, until = held.lost, self.skew.true(held.until)
                        if lost and not (self.is_cancelled or restore):
                            break
                        if held.token != hold.token:  # it was restored: that is a new hold
                            hold = begin()
                        hold = self._note(hold, until=until)
                        if changes:
                            await self._change(held)
                        await self._pause(held, min(seconds, ttl / LOOKS), restore=restore)
                        if not (lost and restore):
                            # Not the time after the sleep: the process may have been stopped since.
                            hold = hold._replace(seen=now)
                    in_time = restore or not held.lost
                finally:
                    until = self.skew.true(held.until)
                    until = max(hold.until, until if held.token == hold.token else -math.inf)
                    hold = self._note(hold, until=min(self.clock(), until))
        except LeaseLost:
            if in_time:
                self._note(hold, false_alarm=True)
            return False
        except (LockTimeout, Unavailable, *self.tolerated):
            return False
        return True

    async def _change(self, held: TrioHeld) -> None:
        """Change a kept value. It still looks like a line that this process heads."""
        value = [self.name, self.clock()]
        await held.set(value)
        entry = await self.kv.get(held.key)
        assert entry is None or entry.val == value, f"{entry} after a set of {value}"

    async def _pause(self, held: TrioHeld, seconds: float, *, restore: bool) -> None:
        if self.all_calls:
            if not await held.wait_lost(seconds):
                return
            assert restore or held.lost, f"{held} is not lost, but the wait for that has ended"
        await trio.sleep(seconds)

    def _note(self, hold: Hold, **changes: float) -> Hold:
        hold = hold._replace(**changes)
        self.write(hold._asdict())
        return hold


@asynccontextmanager
async def _uncancelled(block: Block) -> AsyncIterator[TrioHeld]:
    """Hold something as a thread does, whose block goes on after a loss or a close."""
    acquisition = block.acquisition()
    held = await acquisition.acquire()
    try:
        yield held
    except BaseException:
        acquisition.abandon()
        raise
    await acquisition.release()
