"""Watches in plain threads and in asyncio."""

from __future__ import annotations

import asyncio
import queue
import threading

import pytest

from paxoskv import Entry, aio, sync


@pytest.mark.parametrize("prefix", [False, True])
def test_a_thread_watches(paxoskv_cluster: sync.LocalCluster, prefix: bool) -> None:
    seen: queue.SimpleQueue[Entry | str] = queue.SimpleQueue()

    def follow(kv: sync.KV) -> None:
        try:
            for entry in kv.watch_prefix("f") if prefix else kv.watch("foo"):
                seen.put(entry)
        except Exception as error:  # noqa: BLE001 - the test looks at it
            seen.put(type(error).__name__)

    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        kv.put("foo", 0)
        reader = threading.Thread(target=follow, args=[kv])
        reader.start()
        assert seen.get(timeout=10) == Entry("foo", 0, 0)
        for val in (1, 2):
            written = kv.put("foo", val)
            assert seen.get(timeout=10) == written
    assert seen.get(timeout=10) == "ClosedResourceError"
    reader.join(10)


@pytest.mark.parametrize("prefix", [False, True])
def test_asyncio_watches(paxoskv_cluster: sync.LocalCluster, prefix: bool) -> None:
    async def follow() -> None:
        async with aio.open_kv(paxoskv_cluster.addresses) as kv:
            await kv.put("foo", 0)
            watch = kv.watch_prefix("f") if prefix else kv.watch("foo")
            assert await anext(watch) == Entry("foo", 0, 0)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await anext(watch)
            following = asyncio.ensure_future(anext(watch))
            written = await kv.put("foo", 1)
            assert await following == written

    asyncio.run(asyncio.wait_for(follow(), 10))
