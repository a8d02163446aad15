"""Write a test once, as a coroutine, for the client for threads and the one for asyncio."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from functools import wraps
from random import Random
from typing import Any

import pytest
import trio

from paxoskv import aio, sync

both = pytest.mark.parametrize("api", [sync, aio], ids=["sync", "aio"])


def in_asyncio(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test in asyncio. A client for threads blocks that loop, which has no other task."""
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


def leaves_nothing(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test in asyncio, and see that it leaves no thread and no task behind."""

    async def run(fixtures: dict[str, Any]) -> None:
        async with asyncio.timeout(30):
            await test(**fixtures)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    @wraps(test)
    def in_loop(**fixtures: Any) -> None:
        before = threading.enumerate()
        asyncio.run(run(fixtures))
        assert not {*threading.enumerate()} - {*before}

    return in_loop


async def result(call: Any) -> Any:
    return await call if inspect.isawaitable(call) else call


async def close(kv: Any) -> None:
    await result(kv.aclose() if isinstance(kv, aio.KV) else kv.close())


def using(block: Any) -> Any:
    """Return what ``async with`` takes, for a context manager of either API."""

    @asynccontextmanager
    async def blocking() -> AsyncIterator[Any]:
        with block as entered:
            yield entered

    return block if hasattr(block, "__aenter__") else blocking()


def stop_two(cluster: sync.LocalCluster) -> None:
    cluster.stop(0)
    cluster.stop(1)


class Broken(Random):
    """Ends a client: the task that waits before it connects again fails."""

    def uniform(self, _a: float, _b: float) -> float:
        raise ZeroDivisionError


def plant_bug(kv: Any, after: float = 0.0) -> None:
    """Let a background task of a client fail after some seconds."""

    async def fail() -> None:
        await trio.sleep(after)
        raise ZeroDivisionError("a planted bug")

    kv._portal.soon(kv._portal.opened()._whole.watching.start, fail)


BLOCKS = {
    "lock": lambda kv, ttl: kv.lock("foo", ttl=ttl),
    "semaphore": lambda kv, ttl: kv.semaphore("foo", 1, ttl=ttl),
    "keep": lambda kv, ttl: kv.keep("foo", 1, ttl=ttl),
    "restore": lambda kv, ttl: kv.keep("foo", 1, ttl=ttl, restore=True),
    "claim": lambda kv, ttl: kv.claim("jobs/", ttl=ttl),
}


async def pass_on(stack: AsyncExitStack, block: Any) -> Any:
    """Enter a block in a coroutine of the program's own, as an async fixture does."""
    return await stack.enter_async_context(block)
