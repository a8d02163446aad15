"""How calls end in the client for asyncio. ``test_calls.py`` has what it shares with threads."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable

import pytest
import trio

from paxoskv import WrongCluster, sync
from paxoskv.aio import open_kv
from tests.support.calls import CALLS

from .apis import Broken, leaves_nothing, stop_two


async def eventually(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.001)


@leaves_nothing
async def test_a_cancelled_task_ends_its_call(paxoskv_cluster: sync.LocalCluster) -> None:
    async with open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        await kv.put("a", 1)
        stop_two(paxoskv_cluster)
        rounds = kv.rounds
        for begun in (lambda: True, lambda: kv.rounds > rounds):
            task = asyncio.create_task(kv.put("a", 2))
            await asyncio.sleep(0)
            await eventually(begun)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        rounds = kv.rounds
        next_one = asyncio.create_task(kv.put("a", 3))
        await eventually(lambda: kv.rounds > rounds)  # it has got the turn to write the key
        paxoskv_cluster.start(0)
        assert (await next_one).val == 3


@leaves_nothing
async def test_the_end_of_the_block_ends_calls(paxoskv_cluster: sync.LocalCluster) -> None:
    async with open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        await kv.put("a", 1)
        stop_two(paxoskv_cluster)
        rounds = kv.rounds
        task = asyncio.create_task(kv.get("a"))
        await eventually(lambda: kv.rounds > rounds)
    for call in (task, kv.get("a")):
        with pytest.raises(trio.ClosedResourceError):
            await call


@leaves_nothing
async def test_an_error_leaves_the_block_as_it_is(nobody: str) -> None:
    for error in (ZeroDivisionError(), TimeoutError(), asyncio.CancelledError()):
        with pytest.raises(type(error)) as raised:
            async with open_kv([nobody]):
                raise error
        assert raised.value is error
        assert not hasattr(error, "__notes__")


@leaves_nothing
async def test_a_cancelled_block_ends_even_if_it_is_cancelled_again(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    async def block() -> None:
        async with open_kv(paxoskv_cluster.addresses) as kv:
            await kv.put("a", 1)
            inside.set()
            await asyncio.sleep(60)

    for steps in range(12):
        inside = asyncio.Event()
        task = asyncio.create_task(block())
        await inside.wait()
        task.cancel()
        for _ in range(steps):
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@leaves_nothing
async def test_a_client_that_breaks_down_cancels_its_block(nobody: str) -> None:
    with pytest.raises(ZeroDivisionError):
        async with open_kv([nobody], rng=Broken()):
            await asyncio.sleep(60)
    await asyncio.sleep(0)  # nothing of the cancellation is left
    assert asyncio.current_task().cancelling() == 0


@leaves_nothing
async def test_another_loop_may_end_before_its_call(paxoskv_cluster: sync.LocalCluster) -> None:
    async def begin() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(kv.get("a"), 0.001)

    async with open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        stop_two(paxoskv_cluster)
        for _ in range(20):
            await asyncio.to_thread(asyncio.run, begin())
        paxoskv_cluster.start(0)
        assert await kv.get("a") is None


def test_a_refused_call_lets_other_tasks_run() -> None:
    async def test() -> None:
        async with open_kv(cluster.addresses) as kv:
            await kv.get("k")
            kv._inner._whole.lifetime.refusal = WrongCluster("as if the members had been replaced")
            for call in CALLS.values():
                other = asyncio.create_task(asyncio.sleep(0))
                with pytest.raises(WrongCluster):
                    await call(kv)
                assert inspect.getcoroutinestate(other.get_coro()) != inspect.CORO_CREATED
                await other

    # Of three members, the last could greet the client after the `get`, and so end the refusal.
    with sync.open_local_cluster(1) as cluster:
        asyncio.run(test())
