"""The programs that write or read the key."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any
from zlib import crc32

import trio

import paxoskv
from paxoskv import KV, Compacted, Unavailable, VersionTaken
from paxoskv.limits import DEFAULT_TIMEOUT
from tests.checkers.simulation.contention import World
from tests.support.tasks import in_new_task

from .mixes import KEY, Mix
from .results import MAX_LAPS, TIMES_OUT, Result

OUTCOME_LOST = getattr(paxoskv, "OutcomeLost", ())
"""For ``except``. The checker also runs other releases, which may lack that error."""


class Program:
    """Does what one writer does, and records its result."""

    def __init__(self, result: Result, mix: Mix, world: World) -> None:
        self._result, self._writer, self._lap, self._world = result, result.writer, mix.lap, world
        self._mix = mix
        self._rng = Random(world.rng.random())
        self._ver = 1  # the next one, as far as the program knows

    async def run(self, host: str, begin: float) -> None:
        writer, result, lap, rng = self._writer, self._result, self._lap, self._rng
        mix, patient = self._mix, max(MAX_LAPS * lap, DEFAULT_TIMEOUT)
        first = later = writer.timeout * mix.round_trip if writer.timeout else patient
        if mix.has_advised_timeout and not writer.timeout:
            first, later = mix.advised_first_timeout, mix.advised_timeout
        self._value = crc32(host.encode())  # its own, so that no release lets two programs win
        self._open_client = partial(self._world.client, host, 0, timeout=patient)
        if mix.start_together:
            await trio.sleep_until(begin + rng.uniform(0, mix.round_trip / 25))
        async with self._open_client() as client:
            kv = client.with_timeout(first)
            if not mix.start_together:
                for _ in range(2):
                    await client.get(KEY)
                await trio.sleep_until(begin + rng.uniform(0, writer.period or lap / 2))
            while True:
                result.began = trio.current_time()
                while not await self._has_won(kv):
                    pause = writer.sleep * rng.uniform(0.7, 1.3)
                    result.began += pause
                    await _pause(pause)
                result.end_operation(trio.current_time(), lap)
                kv = client.with_timeout(later)
                period = lap / 2 if writer.kind == "reader" else writer.period
                await _pause(period * rng.uniform(0.9, 1.1))

    async def _has_won(self, kv: KV) -> bool:
        try:
            if self._writer.calls == "attempts":
                await in_new_task(self._attempt, kv)
            else:
                await self._attempt(kv)
        except (VersionTaken, Compacted) as error:
            self._ver = error.latest.ver + 1
            if self._writer.kind == "reading-sleeper":
                with suppress(Unavailable):  # it is a bystander
                    await kv.get(KEY)
        except OUTCOME_LOST:
            self._result.unknown += 1
            self._ver += 1
        except (Unavailable, trio.TooSlowError) as error:
            if isinstance(error, Unavailable) and "not done within" not in str(error):
                self._result.unknown += 1
            else:
                self._result.note_error(error, None if self._writer.timeout else TIMES_OUT)
        else:
            return True
        return False

    async def _attempt(self, kv: KV) -> None:
        match self._writer.kind:
            case "reader":
                await kv.get(KEY)
            case "update":
                await self._call(kv.update, lambda value: value + 1)
            case "put" | "add" as kind:
                await self._call(getattr(kv, kind), 1)
            case "one-shot":
                async with self._open_client() as another:
                    await another.put(KEY, 1)
            case kind:
                for _ in range(0 if kind in ("latest", "blind-sleeper") else self._writer.reads):
                    self._ver = (await self._call(kv.get)).ver + 1
                await _pause(self._writer.work * self._rng.uniform(0.5, 1))
                await self._call(kv.set, self._ver, self._value)
                self._ver += 1

    async def _call(self, method: Callable[..., Awaitable[Any]], *args: object) -> Any:
        if self._writer.calls == "tasks":
            return await in_new_task(method, KEY, *args)
        with trio.fail_after(MAX_LAPS * self._lap if self._writer.calls == "scoped" else math.inf):
            return await method(KEY, *args)


async def _pause(seconds: float) -> None:
    """Sleep, but without a checkpoint if there is nothing to wait for."""
    if seconds:
        await trio.sleep(seconds)
