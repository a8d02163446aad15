"""A semaphore: ``n`` locks, of which a waiter takes any one that is free.

Each *permit* is an ordinary lock, ``NAME/0`` to ``NAME/n-1``, with its own lease. So there are at
most ``n`` holders, and a dead one blocks only its own permit. This module only decides which lock a
waiter tries next. It writes nothing, so a wrong decision costs time but never safety.

A waiter joins no queue: in the queue of one permit it would wait while another is free, and in all
queues a dead waiter would block them all. It waits in its client's :class:`SemaphoreAgent` instead,
and moves to the agent of a lock that looks free. If it is too late there, it moves back.
"""

from __future__ import annotations

import math
from functools import partial
from typing import NamedTuple

import trio

from .._base.arguments import check_key
from .._base.tasks import map_concurrently
from ..client.client import Client
from ..errors import LockTimeout
from ..paxos.operation import Known
from ._acquisition import Acquisition, AcquisitionState
from ._agent import BaseAgent, LeaseManager, value_of, version_of
from ._block import Block
from ._lock import Contender, LockAgent, no_lock
from ._queue import to_queue


def semaphore(
    manager: LeaseManager, name: str, n: int, ttl: float, wait: float, owner: str | None
) -> Block:
    """Return a block that holds a permit; see :meth:`.KV.semaphore`."""
    permits = Permits(name, n)
    check_key(permits.key(n - 1))
    return Block(partial(PermitContender, manager, permits, ttl, wait, owner))


class Permits(NamedTuple):
    """The permits of a semaphore. The waiters of one client for equal permits share an agent."""

    name: str
    n: int

    def key(self, number: int) -> str:
        """Return the key of a permit."""
        return f"{self.name}/{number}"


class PermitContender(Contender):
    """One acquisition of a semaphore.

    Attributes:
        arrived: when it began to wait, on trio's clock.
    """

    unlisted_waiters = True

    def __init__(
        self, manager: LeaseManager, permits: Permits, ttl: float, wait: float, owner: str | None
    ) -> None:
        super().__init__(manager, permits.name, ttl, wait, owner)
        self.arrived = math.inf
        self.subject = self._permits = permits
        self._description = f"a permit of the semaphore {permits.name!r}"

    @property
    def queues(self) -> bool:
        return False

    def would_deadlock_on(self, other: Acquisition) -> bool:
        return self._permits.n == 1 and super().would_deadlock_on(other)

    def try_lock(self, key: str) -> None:
        """Try to take the permit with this key."""
        self.key = key
        self._move(key, partial(LockAgent, self._manager.client, key))

    def refuse(self) -> None:
        self._move(self._permits, self._new_agent)

    def _new_agent(self) -> SemaphoreAgent:
        return SemaphoreAgent(self._manager.client, self._permits)

    async def _wait(self) -> None:
        self.arrived = trio.current_time()
        await super()._wait()


class SemaphoreAgent(BaseAgent[PermitContender]):
    """Finds free permits for the waiters of one client, in their order of arrival."""

    def __init__(self, client: Client, permits: Permits) -> None:
        super().__init__(client)
        self._permits = permits
        self._taken: dict[str, int] = {}  # a version of each permit, if all were taken in those

    async def _step(self, waiters: list[PermitContender], *, failed: bool) -> None:
        # A watch may lag behind. Only a read can show a newcomer that all permits are taken.
        if failed or not self._taken or any(each.overdue or not each.attempted for each in waiters):
            await self._read_all(waiters)
            return
        with trio.CancelScope() as self._idle:
            await map_concurrently(self._wait_until_free, [*self._taken])

    async def _read_all(self, waiters: list[PermitContender]) -> None:
        """Hand out the free permits, and refuse the waiters that are overdue without one."""
        keys = [*map(self._permits.key, range(self._permits.n))]
        found = dict(zip(keys, await map_concurrently(self._client.get, keys), strict=True))
        for key, latest in found.items():
            if to_queue(value_of(latest)) is None:
                for each in waiters:
                    each.fail(no_lock(key))
        self._taken = {key: version_of(latest) for key, latest in found.items()}
        for each in waiters:
            each.attempted = True
        self._hand_out([key for key, latest in found.items() if _is_free(latest)])
        for each in waiters:
            if each.overdue and each in self.acquisitions:
                each.fail(LockTimeout(self._permits.name, each.wait))

    async def _wait_until_free(self, key: str) -> None:
        while self._taken:
            latest = await self._client.newer(key, self._taken[key])
            if _is_free(latest):
                self._hand_out([key])
            elif self._taken:
                self._taken[key] = version_of(latest)

    def _hand_out(self, free: list[str]) -> None:
        if free:
            # Read again for the other waiters: one that gives up now leaves no version to watch.
            self._taken = {}
            self.wake()
        for waiter in sorted(
            self._in_state(AcquisitionState.WAITING), key=lambda each: each.arrived
        ):
            if not free:
                break
            # The id is random, so that different clients seldom try the same permit.
            waiter.try_lock(free.pop(int.from_bytes(waiter.id[:4]) % len(free)))


def _is_free(latest: Known | None) -> bool:
    return to_queue(value_of(latest)) == []
