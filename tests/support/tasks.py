"""A call in a task of its own, as ``asyncio.wait_for`` makes it on Python 3.11."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from paxoskv._base.tasks import unwrapped


async def directly(function: Callable[..., Awaitable[Any]], *args: object) -> Any:
    """Return what a function returns in the caller's own task."""
    return await function(*args)


async def in_new_task(function: Callable[..., Awaitable[Any]], *args: object) -> Any:
    """Return what a function returns in a new task, or raise its error."""
    results = []

    async def call() -> None:
        results.append(await function(*args))

    with unwrapped():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
    return results[0]
