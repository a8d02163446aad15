"""A task whose loop is closed can never run again, so what it holds must end without it."""

from __future__ import annotations

import asyncio
import gc
import time
import weakref
from contextlib import AsyncExitStack, closing

import pytest

from paxoskv import aio, leases, sync
from paxoskv._bridge import portal

from .apis import BLOCKS, pass_on

TTL = 2
WARNING = "the event loop was closed"


@pytest.fixture
def kv(paxoskv_cluster, monkeypatch):
    monkeypatch.setattr(portal, "POLL_INTERVAL", 0.02)
    kv = aio.connect(paxoskv_cluster.addresses, timeout=30)
    yield kv
    asyncio.run(kv.aclose())
    gc.collect()  # asyncio reports the pending task, which must not happen in another test


@pytest.fixture
def other(paxoskv_cluster):
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as other:
        other.put("jobs/1", 1)
        yield other


def wait_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def orphan(coroutine, condition):
    """Run a task until a condition holds, close its loop, and return a weak reference to it."""
    with closing(asyncio.new_event_loop()) as loop:
        task = loop.create_task(coroutine)
        wait_until(lambda: loop.stop() or loop.run_forever() or condition())
    return weakref.ref(task)


async def hold(block, handles):
    async with block as held:
        handles.append(held)
        await asyncio.Event().wait()


@pytest.mark.heavy
@pytest.mark.parametrize("block", BLOCKS)
def test_a_block_ends_with_the_lease_that_it_has(kv, other, block, caplog):
    async def collect():  # in another task, where the exit of the block must not wait
        for record in caplog.records:
            record.args = ()  # they refer to the task
        wait_until(lambda: gc.collect() >= 0 and task() is None)

    handles = []
    task = orphan(hold(BLOCKS[block](kv, TTL), handles), lambda: handles)
    wait_until(lambda: WARNING in caplog.text)
    key, until = handles[0].key, handles.pop().until
    wait_until(lambda: other.get(key) is None)
    assert 0 < until <= leases.now()
    assert caplog.text.count(WARNING) == 1
    asyncio.run(collect())
    assert other.get("jobs/1") is not None


@pytest.mark.heavy
def test_a_live_block_with_the_same_value_renews_only_its_own_lease(kv, other):
    async def main():
        async with kv.keep("foo", 1, ttl=TTL):
            assert await handles[0].wait_lost(30)
            assert other.get("foo") is not None

    handles = []
    orphan(hold(kv.keep("foo", 1, ttl=TTL), handles), lambda: handles)
    asyncio.run(main())


@pytest.mark.parametrize("block", ["lock", "semaphore", "claim"])
def test_a_waiter_gives_up(kv, other, block, caplog):
    with BLOCKS[block](other, 600):
        orphan(hold(BLOCKS[block](kv, 600), []), lambda: True)
        wait_until(lambda: WARNING in caplog.text and not kv._portal.polled)
    other.put("jobs/1", 2)
    with BLOCKS[block](other, 600):
        pass


def test_a_lock_whose_block_has_not_begun_is_released_at_once(kv, other):
    orphan(hold(kv.lock("foo", ttl=600), []), lambda: not wait_until(lambda: other.get("foo")))
    wait_until(lambda: other.get("foo") is None)


def test_a_lock_that_a_finished_task_has_passed_on_stays(kv, caplog):
    stack = AsyncExitStack()
    asyncio.run(pass_on(stack, kv.lock("foo", ttl=600)))
    time.sleep(10 * portal.POLL_INTERVAL)
    asyncio.run(stack.aclose())
    assert WARNING not in caplog.text
    assert not kv._portal.polled


@pytest.mark.parametrize("name", ["update", "modify"])
def test_a_call_that_waits_for_its_function_does_not_block_the_key(kv, name):
    orphan(getattr(kv, name)("foo", pytest.fail), lambda: not wait_until(lambda: kv._portal.polled))
    assert asyncio.run(kv.put("foo", 1)).ver == 0
