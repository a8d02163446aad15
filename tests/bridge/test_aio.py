"""The client for asyncio."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine, Iterator
from functools import wraps
from itertools import chain
from random import Random
from typing import Any

import pytest
import trio

import paxoskv
from paxoskv import Entry, Unavailable, VersionTaken, aio, sync
from paxoskv.aio import KV, open_kv
from paxoskv.limits import MAX_PAGE_KEYS


def in_asyncio(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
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


async def eventually(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.001)


def without_a_quorum(cluster: sync.LocalCluster) -> None:
    cluster.stop(0)
    cluster.stop(1)


# --- the same calls ----------------------------------------------------------------------


@in_asyncio
async def test_calls_return_and_raise_what_they_do_on_trio() -> None:
    async with aio.open_local_cluster() as cluster, open_kv(cluster.addresses) as kv:
        assert await kv.put("a", 1) == Entry("a", 0, 1)
        assert await kv.set("a", 1, [2]) == await kv.get("a") == Entry("a", 1, [2])
        assert await kv.propose("a", 1, 3) == Entry("a", 1, [2])
        with pytest.raises(VersionTaken) as taken:
            await kv.set("a", 0, 2)
        assert taken.value.entry == Entry("a", 0, 1)
        assert await kv.update("a", lambda old: [*old, 3]) == Entry("a", 2, [2, 3])
        await cluster.stop(0)
        assert await kv.delete("a") == await kv.latest("a") == Entry("a", 3, None, deleted=True)
        await cluster.start(0)
        assert await kv.get("a") is None
        assert [entry.val for entry in await kv.history("a")] == [1, [2], [2, 3], None]
        assert await kv.settle(Unavailable("it wrote nothing")) is False
        assert kv.rounds > 0
        assert kv.attempts > 0


@pytest.mark.parametrize(
    ("door", "like"),
    [(KV, paxoskv.KV), (aio.LocalCluster, paxoskv.LocalCluster), (aio, paxoskv)],
)
def test_every_call_looks_as_on_trio(door: Any, like: Any) -> None:
    names = ["open_kv", "open_local_cluster"] if door is aio else vars(like)
    for name in names:
        ours, theirs = getattr(door, name, None), getattr(like, name)
        if name[0] == "_":
            continue
        assert (ours.__doc__ == theirs.__doc__) == (name not in ("lock", "keep"))
        if callable(theirs):
            assert (ours.__name__, ours.__module__) == (name, "paxoskv.aio")
            assert inspect.signature(ours) == inspect.signature(theirs)


@in_asyncio
async def test_a_scan_has_all_keys_in_order_and_may_be_shared_by_tasks(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    keys = [f"key-{number:03}" for number in range(MAX_PAGE_KEYS + 10)]
    async with open_kv(paxoskv_cluster.addresses) as kv:
        await asyncio.gather(*[kv.put(key, key) for key in keys])
        assert [entry.key async for entry in kv.scan("key-")] == keys
        assert [entry.key async for entry in kv.scan(after=keys[2], limit=2)] == keys[3:5]
        shared = kv.scan()

        async def take() -> list[str]:
            return [entry.val async for entry in shared]

        found = await asyncio.gather(*[take() for _ in range(8)])
        assert sorted(chain.from_iterable(found)) == keys


@in_asyncio
async def test_an_update_runs_its_function_in_the_thread_of_the_caller_once(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    ran = []

    def count(old: int | None) -> int:
        ran.append(threading.get_ident())
        return (old or 0) + 1

    async with open_kv(paxoskv_cluster.addresses) as kv:
        entries = await asyncio.gather(*[kv.update("n", count) for _ in range(100)])
        assert {entry.val for entry in entries} == {*range(1, 101)}
        assert ran == [threading.get_ident()] * 100
        with pytest.raises(TypeError, match="can only concatenate str"):
            await kv.update("n", lambda old: "text" + old)


# --- how calls end -----------------------------------------------------------------------


@in_asyncio
async def test_a_cancelled_task_ends_its_call(paxoskv_cluster: sync.LocalCluster) -> None:
    async with open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        await kv.put("a", 1)
        without_a_quorum(paxoskv_cluster)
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


@in_asyncio
async def test_the_end_of_the_block_ends_calls(paxoskv_cluster: sync.LocalCluster) -> None:
    async with open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        await kv.put("a", 1)
        without_a_quorum(paxoskv_cluster)
        rounds = kv.rounds
        task = asyncio.create_task(kv.get("a"))
        await eventually(lambda: kv.rounds > rounds)
    for call in (task, kv.get("a")):
        with pytest.raises(trio.ClosedResourceError):
            await call


@pytest.fixture
def nobody(paxoskv_cluster: sync.LocalCluster) -> Iterator[list[str]]:
    """Return addresses where nobody listens."""
    for index in range(3):
        paxoskv_cluster.stop(index)
    return paxoskv_cluster.addresses


@in_asyncio
async def test_an_error_leaves_the_block_as_it_is(nobody: list[str]) -> None:
    for error in (ZeroDivisionError(), TimeoutError(), asyncio.CancelledError()):
        with pytest.raises(type(error)) as raised:
            async with open_kv(nobody):
                raise error
        assert raised.value is error
        assert not hasattr(error, "__notes__")


@in_asyncio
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


@in_asyncio
async def test_a_client_that_breaks_down_cancels_its_block(nobody: list[str]) -> None:
    class Broken(Random):
        def uniform(self, _a: float, _b: float) -> float:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        async with open_kv(nobody[:1], rng=Broken()):
            await asyncio.sleep(60)
    await asyncio.sleep(0)  # nothing of the cancellation is left
    assert asyncio.current_task().cancelling() == 0


@in_asyncio
async def test_another_loop_may_end_before_its_call(paxoskv_cluster: sync.LocalCluster) -> None:
    async def begin() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(kv.get("a"), 0.001)

    async with open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        without_a_quorum(paxoskv_cluster)
        for _ in range(20):
            await asyncio.to_thread(asyncio.run, begin())
        paxoskv_cluster.start(0)
        assert await kv.get("a") is None
