"""A caller whose wait runs out is told if it has waited for itself."""

from __future__ import annotations

import gc
import pickle
import weakref
from contextlib import AsyncExitStack, ExitStack
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from paxoskv import LockTimeout, sync
from paxoskv.sync import LocalCluster
from tests.bridge.apis import both, in_asyncio, result, using
from tests.support.expiring import expiring

BLOCKS = {
    "lock": lambda kv, wait: kv.lock("a", wait=wait),
    "semaphore": lambda kv, wait: kv.semaphore("a", 2, wait=wait),
    "claim": lambda kv, wait: kv.claim("jobs/", wait=wait),
}


async def refusal(kv: Any, name: str, own: int, wait: float) -> LockTimeout:
    """Enter a block ``own`` times, and return the error of one more entry."""
    async with AsyncExitStack() as stack:
        for _ in range(own):
            await stack.enter_async_context(using(BLOCKS[name](kv, 30)))
        with pytest.raises(LockTimeout) as raised:
            await stack.enter_async_context(using(BLOCKS[name](kv, wait)))
    return raised.value


@pytest.mark.parametrize("wait", [0, 1])
@pytest.mark.parametrize(
    ("name", "own", "others", "text"),
    [
        ("lock", 1, 0, "the caller itself had the lock 'a'"),
        ("lock", 0, 1, "others had the lock 'a'"),
        ("semaphore", 2, 0, "the caller itself had all permits"),
        ("semaphore", 1, 1, "the caller and others had all permits"),
        ("semaphore", 0, 2, "others had all permits"),
        ("claim", 2, 0, "the caller or others hold 2"),
        ("claim", 1, 1, "the caller or others hold 2"),
        ("claim", 0, 2, "others hold 2"),
    ],
)
async def test_the_error_names_the_holders(
    autojump_clock: MockClock, name: str, own: int, others: int, text: str, wait: float
) -> None:
    async def hold(task_status: trio.TaskStatus[None]) -> None:
        async with BLOCKS[name](kv, 30):
            task_status.started()
            await trio.sleep_forever()

    async with expiring() as (_, kv), kv.lock("unrelated"), trio.open_nursery() as nursery:
        for number in range(2):
            await kv.put(f"jobs/{number}", 1)
        for _ in range(others):
            await nursery.start(hold)
        error = await refusal(kv, name, own, wait)
        nursery.cancel_scope.cancel()
    assert any(part.startswith(text) for part in str(error).split("; "))
    assert str(pickle.loads(pickle.dumps(error))) == str(error)


@pytest.mark.parametrize("others", [0, 1])
async def test_a_caller_whose_job_is_deleted_is_not_said_to_hold_the_other_jobs(
    autojump_clock: MockClock, others: int
) -> None:
    async def hold(task_status: trio.TaskStatus[None]) -> None:
        async with kv.claim("jobs/"):
            task_status.started()
            await trio.sleep_forever()

    async with expiring() as (_, kv), trio.open_nursery() as nursery:
        await kv.put("jobs/own", 1)
        async with kv.claim("jobs/"):
            await kv.delete("jobs/own")
            for number in range(others):
                await kv.put(f"jobs/{number}", 1)
                await nursery.start(hold)
            error = await refusal(kv, "claim", 0, 0)
        nursery.cancel_scope.cancel()
    assert str(error).endswith(f"; the caller or others hold {others}")


@both
@pytest.mark.parametrize(("name", "own"), [("lock", 1), ("semaphore", 2), ("claim", 1)])
@in_asyncio
async def test_so_it_does_in_threads_and_asyncio(
    api: Any, paxoskv_cluster: LocalCluster, name: str, own: int
) -> None:
    async with using(api.open_kv(paxoskv_cluster.addresses, timeout=30)) as kv:
        await result(kv.put("jobs/1", 1))
        who = "the caller or others" if name == "claim" else "the caller itself"
        assert who in str(await refusal(kv, name, own, 0.01))


def test_overlapping_blocks_do_not_keep_each_other(paxoskv_cluster: LocalCluster) -> None:
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, ExitStack() as stack:
        first = weakref.ref(stack.enter_context(kv.semaphore("a", 2))._held._acquisition)
        for _ in range(3):
            with stack.pop_all():
                stack.enter_context(kv.semaphore("a", 2))
        gc.collect()
        assert first() is None
