"""Closing a client for threads or asyncio ends every call that waits in it. None has a timeout."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Iterator
from functools import partial

import pytest
import trio

from paxoskv import Unavailable, aio, sync
from tests.support import calls

from .apis import both, close, in_asyncio, result, stop_two

pytestmark = pytest.mark.heavy


def enter(block):
    if not hasattr(block, "__aenter__"):
        with block:
            return None

    async def run():
        async with block:
            pass

    return run()


def first(iterator):
    return anext(iterator) if hasattr(iterator, "__anext__") else next(iterator)


def start(api, call):
    """Make a call in a task or thread of its own."""
    if api is aio:
        return asyncio.ensure_future(call())
    outcome, loop = asyncio.Future(), asyncio.get_running_loop()

    def run():
        try:
            loop.call_soon_threadsafe(outcome.set_result, call())
        except Exception as error:  # noqa: BLE001 - the test compares it
            loop.call_soon_threadsafe(outcome.set_exception, error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


async def assert_ended_by_closing(kv, waiting):
    done, _ = await asyncio.wait(waiting, timeout=0.2)  # lets them reach their waits
    assert not done
    await close(kv)
    ends = await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), 30)
    assert [*map(type, ends)] == [trio.ClosedResourceError] * len(waiting)


def use(name, kv):
    started = calls.start(name, kv, "foo", **{"ver": 1} if name in {"set", "propose"} else {})
    if hasattr(started, "__aenter__") or hasattr(started, "__enter__"):
        return enter(started)
    return first(started) if isinstance(started, Iterator | AsyncIterator) else started


@both
@in_asyncio
async def test_calls_that_wait_for_a_quorum(api, paxoskv_cluster):
    kv = api.connect(paxoskv_cluster.addresses, timeout=math.inf)
    await result(kv.put("foo", 0))
    stop_two(paxoskv_cluster)
    with pytest.raises(Unavailable):
        await result(kv.with_timeout(0.05).get("foo"))
    await assert_ended_by_closing(kv, [start(api, partial(use, name, kv)) for name in calls.CALLS])


@both
@in_asyncio
async def test_calls_that_wait_for_other_clients(api, paxoskv_cluster):
    kv = api.connect(paxoskv_cluster.addresses, timeout=math.inf)
    mirror = kv.mirror("f")
    await result(mirror.__aenter__() if api is aio else mirror.__enter__())
    calls = [
        mirror.wait,
        lambda: first(kv.watch("foo")),
        lambda: first(kv.watch_prefix("f")),
        lambda: enter(kv.lock("lock")),
        lambda: enter(kv.semaphore("pool", 1)),
        lambda: enter(kv.claim("jobs/")),
    ]
    with (
        sync.open_kv(paxoskv_cluster.addresses) as other,
        other.lock("lock"),
        other.semaphore("pool", 1),
    ):
        await assert_ended_by_closing(kv, [start(api, call) for call in calls])


@in_asyncio
async def test_writes_that_wait_for_the_function_of_another_thread(paxoskv_cluster):
    def compute(_):
        entered.set()
        assert leave.wait(60)

    entered, leave = threading.Event(), threading.Event()
    kv = sync.connect(paxoskv_cluster.addresses, timeout=math.inf)
    update = start(sync, partial(kv.update, "foo", compute))
    assert entered.wait(60)
    writes = [partial(use, name, kv) for name in ("set", "put", "update", "add")]
    await assert_ended_by_closing(kv, [start(sync, write) for write in writes])
    leave.set()
    with pytest.raises(trio.ClosedResourceError):
        await update
