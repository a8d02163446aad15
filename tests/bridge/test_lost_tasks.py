"""An asyncio task that has lost its lease stops, even if it swallows its cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import pytest

from paxoskv import LeaseLost, aio
from paxoskv.sync import LocalCluster


async def wait_for_cancellation() -> None:
    await asyncio.sleep(30)
    pytest.fail("the task was not cancelled")


async def swallow_cancellation() -> None:
    with suppress(asyncio.CancelledError):
        await wait_for_cancellation()


@asynccontextmanager
async def lost_lock(cluster: LocalCluster) -> AsyncIterator[aio.KV]:
    """Run a block that has lost its lock, and has swallowed the cancellation."""
    async with aio.open_kv(cluster.addresses) as kv:
        with pytest.raises(LeaseLost):  # noqa: PT012
            async with kv.lock("leader", ttl=1):
                with suppress(asyncio.CancelledError):  # which may come before `delete` returns
                    await kv.delete("leader")
                    await wait_for_cancellation()
                yield kv
        assert await kv.get("foo") is None


def test_its_calls_raise(paxoskv_cluster: LocalCluster) -> None:
    calls: list[Callable[[aio.KV], Awaitable[object]]] = [
        lambda kv: kv.put("foo", 1),
        lambda kv: kv.update("foo", lambda _: 1),
        lambda kv: anext(kv.scan()),
        lambda kv: kv.keep("foo", 1).__aenter__(),
        lambda kv: asyncio.wait_for(kv.put("foo", 1), 30),
        lambda kv: asyncio.gather(kv.put("foo", 1)),
    ]

    async def main() -> None:
        async def unrelated() -> None:
            await kv.put("bar", 1)

        async with lost_lock(paxoskv_cluster) as kv:
            for call in calls:
                with pytest.raises(LeaseLost, match="the lock 'leader'"):
                    await call(kv)
            await asyncio.create_task(unrelated())

    asyncio.run(main())


def test_a_loop_that_retries_its_calls_is_cancelled_again(
    paxoskv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio, "CANCEL_INTERVAL", 0.05)

    async def main() -> None:
        async with lost_lock(paxoskv_cluster) as kv:
            await swallow_cancellation()
            for _ in range(1_000_000):
                with suppress(LeaseLost):
                    await kv.put("foo", 1)
            pytest.fail("the task was not cancelled")
        await asyncio.sleep(0.15)  # it has left, so nothing cancels it any more
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0

    asyncio.run(main())


def test_a_restored_value_outlasts_an_outage(paxoskv_cluster: LocalCluster) -> None:
    async def main() -> None:
        async with (
            aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv,
            kv.keep("foo", 1, ttl=0.7, restore=True) as held,
        ):
            paxoskv_cluster.stop(0)
            paxoskv_cluster.stop(1)
            while not held.lost:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            asyncio.get_running_loop().call_later(0.05, paxoskv_cluster.start, 0)
            await kv.put("bar", 1)

    asyncio.run(main())
