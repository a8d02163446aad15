"""A process that holds locks and keeps values, and records when it relied on them.

The simulation and the model checker use it as well.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

import trio

from paxoskv import KV, LeaseLost, LockTimeout, Unavailable
from paxoskv.locks import Held
from tests.linearizability.history import Event
from tests.linearizability.holds import Hold

from .keys import LOCK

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
    """

    kv: KV
    name: str
    clock: Callable[[], float]
    skew: Skew
    write: Callable[[Event], object]
    tolerated: tuple[type[Exception], ...] = ()
    is_cancelled: bool = True

    async def step(self, rng: Random, ttls: Sequence[float]) -> None:
        """Run a block that is drawn at random, and sometimes cancel it."""
        ttl = rng.choice(ttls)
        seconds = ttl * rng.choice((0.0, 0.1, 0.5, 2.0)) * rng.random()
        with trio.move_on_after(rng.expovariate(1 / ttl) if rng.random() < 0.2 else math.inf):
            if rng.random() < 0.2:
                await self.keep(f"{LOCK}.{rng.randbytes(8).hex()}", ttl, seconds)
            else:
                await self.lock(ttl, seconds, rng.choice((0.0, ttl, math.inf, math.inf)))
        await trio.sleep(rng.random() * min(ttls) / 2)

    async def lock(self, ttl: float, seconds: float, wait: float = math.inf) -> bool:
        """Hold the lock for so many seconds. Return whether all went well."""
        return await self._hold(
            self.kv.lock(LOCK, ttl=ttl, wait=wait, owner=self.name), LOCK, ttl, seconds
        )

    async def keep(self, key: str, ttl: float, seconds: float) -> bool:
        """Keep a value that looks like a line of one. Return whether all went well."""
        return await self._hold(self.kv.keep(key, [self.name], ttl=ttl), key, ttl, seconds)

    async def _hold(
        self, block: AbstractAsyncContextManager[Held], key: str, ttl: float, seconds: float
    ) -> bool:
        in_time = False
        try:
            async with block as held:
                hold = Hold(key, self.clock(), self.name, held.token, ttl, -math.inf, -math.inf)
                try:
                    while (now := self.clock()) < hold.began + seconds:
                        if not self.is_cancelled and held.lost:
                            break
                        hold = self._note(hold, until=self.skew.true(held.until))
                        await trio.sleep(min(seconds, ttl / LOOKS))
                        # Not the time after the sleep: the process may have been stopped since.
                        hold = hold._replace(seen=now)
                    in_time = not held.lost
                finally:
                    until = max(hold.until, self.skew.true(held.until))
                    hold = self._note(hold, until=min(self.clock(), until))
        except LeaseLost:
            if in_time:
                self._note(hold, false_alarm=True)
            return False
        except (LockTimeout, Unavailable, *self.tolerated):
            return False
        return True

    def _note(self, hold: Hold, **changes: float) -> Hold:
        hold = hold._replace(**changes)
        self.write(hold._asdict())
        return hold
