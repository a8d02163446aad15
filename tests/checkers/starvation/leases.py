"""The programs that hold, await or poll a lock, a semaphore or a kept value."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import trio

from paxoskv import KV, LeaseLost, LockTimeout, Unavailable
from paxoskv.limits import DEFAULT_TIMEOUT
from paxoskv.locks import Block
from tests.checkers.simulation.contention import World

from .mixes import KEY, SLOWER_WITH_A_MEMBER_DOWN, Mix
from .results import LOSES_LEASE, LOSES_WAIT, Result

HOLD = 1.3
"""For so many TTLs, holders stay after the others have begun. That takes three renewals."""


class Contender:
    """Does what one of the ``CONTENDERS`` does, and records its result."""

    def __init__(self, result: Result, mix: Mix, world: World) -> None:
        self._result, self._writer, self._mix, self._world = result, result.writer, mix, world
        self._rng = Random(world.rng.random())

    async def run(self, host: str, begin: float) -> None:
        """A holder enters before ``begin``. It and a waiter end after one block."""
        mix, writer, result = self._mix, self._writer, self._result
        release = begin + HOLD * mix.ttl * bool(mix.count("holder"))
        if writer.kind != "holder":
            spread = mix.round_trip if mix.start_together else mix.ttl / 3
            await trio.sleep_until(begin + self._rng.uniform(0, spread))
        # Entering `keep` is a plain write, with the timeout that the manual advises in either case.
        # A wait for a lock needs no more than the default.
        for_write = mix.advised_timeout * (1 if mix.is_healthy else SLOWER_WITH_A_MEMBER_DOWN)
        timeout = max(DEFAULT_TIMEOUT, for_write * (mix.lease == "keep"))
        async with self._world.client(host, 0, timeout=timeout) as kv:
            while True:
                now = trio.current_time()
                result.began = now + writer.wait if writer.kind == "trier" else max(now, release)
                try:
                    with suppress(LockTimeout):
                        async with self._block(kv):
                            if writer.kind == "holder":
                                await trio.sleep_until(release)
                            await trio.sleep(writer.work)
                except LeaseLost as error:
                    result.note_error(error, LOSES_LEASE)
                except Unavailable as error:
                    result.note_error(error, LOSES_WAIT)
                result.end_operation(trio.current_time(), mix.lap)
                if writer.kind != "trier":
                    return
                await trio.sleep(writer.period * self._rng.uniform(0.5, 1.5))

    def _block(self, kv: KV) -> Block:
        mix, wait = self._mix, self._writer.wait
        if mix.lease == "keep":
            return kv.keep(KEY, "shared", ttl=mix.ttl, restore=True)
        if mix.lease == "semaphore":
            return kv.semaphore(KEY, mix.count("holder") or 2, ttl=mix.ttl, wait=wait)
        return kv.lock(KEY, ttl=mix.ttl, wait=wait)
