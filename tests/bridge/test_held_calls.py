"""Threads and asyncio tasks give up a wait, wait for a loss, and change a kept value."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from paxoskv import Held, LeaseLost, WaitCancelled, aio, sync
from paxoskv.sync import LocalCluster


def enter(block: sync.Block) -> None:
    with block:
        pytest.fail("the block was entered")


def test_a_thread_gives_up_its_wait_when_another_says_so(paxoskv_cluster: LocalCluster) -> None:
    with sync.connect(paxoskv_cluster.addresses) as kv, ThreadPoolExecutor(2) as pool:
        lock = kv.lock("foo", wait=30)
        with lock as held:
            waiters = [pool.submit(enter, lock) for _ in range(2)]
            while len(kv.contenders("foo")) < 3:
                time.sleep(0.005)
            lock.cancel()
            for waiter in waiters:
                with pytest.raises(WaitCancelled, match="the wait for the lock 'foo'"):
                    waiter.result()
            assert len(kv.contenders("foo")) == 1
            assert not held.lost
        with pytest.raises(WaitCancelled):  # although it is free
            enter(lock)


@pytest.mark.parametrize("call", [("lock",), ("semaphore", 2), ("keep", 1), ("claim",)], ids=str)
def test_a_block_of_a_view_that_is_cancelled_before_its_wait_leaves_the_client_open(
    paxoskv_cluster: LocalCluster, call: tuple
) -> None:
    name, *arguments = call
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        block = getattr(kv.with_timeout(30), name)("foo/", *arguments)
        block.cancel()
        with pytest.raises(WaitCancelled):
            enter(block)
        assert kv.put("bar", 1).ver == 0


def test_a_thread_changes_its_value_and_waits_for_its_loss(paxoskv_cluster: LocalCluster) -> None:
    def keep() -> None:
        with kv.keep("foo", 1, ttl=1.5) as held:
            assert isinstance(held, Held)
            held.set(2)
            assert kv.get("foo").val == 2
            assert not held.wait_lost(0.01)
            kv.delete("foo")
            waits.append(held.wait_lost(30))

    waits: list[bool] = []
    with sync.connect(paxoskv_cluster.addresses) as kv, pytest.raises(LeaseLost):
        keep()
    assert waits == [True]


def test_a_task_changes_its_value_and_another_waits_for_its_end(
    paxoskv_cluster: LocalCluster,
) -> None:
    async def main() -> None:
        async with aio.connect(paxoskv_cluster.addresses) as kv:
            async with kv.keep("foo", 1) as held:
                supervisor = asyncio.create_task(held.wait_lost(30))
                await held.set(2)
                assert (await kv.get("foo")).val == 2
                assert not supervisor.done()
            assert await supervisor

    asyncio.run(main())


def test_a_change_that_is_cancelled_at_once_still_wins(paxoskv_cluster: LocalCluster) -> None:
    async def main() -> None:
        async with (
            aio.connect(paxoskv_cluster.addresses, timeout=30) as kv,
            kv.keep("foo", 0, ttl=60) as held,
        ):
            await asyncio.gather(*map(held.set, range(1, 20)))
            assert (await kv.get("foo")).val == 19
            busy = threading.Event()
            kv._portal.soon(busy.wait)  # so that the cancellation finds the call still queued
            change = asyncio.create_task(held.set("last"))
            await asyncio.sleep(0)
            change.cancel()
            await asyncio.wait([change])
            busy.set()
            async with asyncio.timeout(30):
                await anext(each async for each in kv.watch("foo") if each.val == "last")

    asyncio.run(main())
