"""How a coroutine opens each of the three clients, and how it runs and cancels a call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Any, NamedTuple

import trio

import paxoskv
from paxoskv import aio, sync
from tests.bridge.interrupts import AlarmError, Interrupts

Use = Callable[[], Awaitable[object]]


class Api(NamedTuple):
    """One client.

    Attributes:
        run: runs an async function.
        run_apart: runs a use in a new task of trio, or in a new thread with its own event loop.
        cancel: starts a use, and cancels it after some steps. It returns false if that is too late.
    """

    open_kv: Callable[..., Any]
    run: Callable[[Use], Any]
    sleep: Callable[[float], Awaitable[None]]
    run_apart: Callable[[Use], Awaitable[None]]
    cancel: Callable[[Use, int], Awaitable[bool]]


async def _in_new_task(use: Use) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(use)


async def _in_new_thread(use: Use) -> None:
    with ThreadPoolExecutor(1) as thread:
        thread.submit(_in_asyncio, use).result()


async def _cancel_scope(use: Use, steps: int) -> bool:
    async def cancel() -> None:
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        scope.cancel()

    async with trio.open_nursery() as nursery:
        with trio.CancelScope() as scope:
            nursery.start_soon(cancel)
            await use()
        nursery.cancel_scope.cancel()
    return scope.cancelled_caught


async def _cancel_task(use: Use, steps: int) -> bool:
    task = asyncio.ensure_future(use())
    for _ in range(steps):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    return task.cancelled() or bool(task.result())


async def _interrupt(use: Use, steps: int) -> bool:
    """Raise an error in a blocking call, as a signal handler does."""

    def alarm(_: object) -> None:
        raise AlarmError

    points = count(1)
    try:
        with Interrupts(alarm, lambda _: next(points) >= steps).armed():
            await use()
    except AlarmError:
        return True
    return False


def _in_asyncio(main: Use) -> Any:
    return asyncio.run(main())


APIS = {
    "trio": Api(paxoskv.open_kv, trio.run, trio.sleep, _in_new_task, _cancel_scope),
    "aio": Api(aio.open_kv, _in_asyncio, asyncio.sleep, _in_new_thread, _cancel_task),
    "sync": Api(sync.open_kv, _in_asyncio, asyncio.sleep, _in_new_thread, _interrupt),
}
