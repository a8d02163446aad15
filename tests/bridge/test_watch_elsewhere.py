"""Watches in plain threads and in asyncio."""

from __future__ import annotations

import asyncio
import queue
import threading
from types import ModuleType
from typing import Any

import pytest

from paxoskv import Compacted, Entry, aio, sync

from .apis import both, in_asyncio, result, using
from .scripts import run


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


@both
@pytest.mark.parametrize("prefix", [False, True])
@in_asyncio
async def test_every_change_arrives_or_the_watch_says_so_and_continues(
    paxoskv_cluster: sync.LocalCluster, api: ModuleType, prefix: bool
) -> None:
    async def take() -> Any:
        return await asyncio.wait_for(anext(watch), 10) if api is aio else watch.next(timeout=10)

    async with using(api.open_kv(paxoskv_cluster.addresses)) as kv:
        large = bytes(100_000)  # members do not remember it
        written = [await result(kv.put("foo", val)) for val in (0, large, *range(18))]
        for after in (0, 1):
            start = ("f", {"foo": after}) if prefix else ("foo", after)
            watch = (kv.watch_prefix if prefix else kv.watch)(*start, every=True)
            if after == 0:
                with pytest.raises(Compacted) as raised:
                    await take()
                assert raised.value.latest == await take() == written[-1]
        assert [await take() for _ in range(18)] == written[2:]


@pytest.mark.heavy
def test_a_watch_skips_no_change_in_a_forked_child(paxoskv_cluster: sync.LocalCluster) -> None:
    script = """
        from paxoskv import sync

        def show():
            print(*(watch.next(timeout=5).val for _ in range(3)))

        kv = sync.connect(timeout=30)
        kv.put("a", 0)
        watch = kv.watch("a", every=True)
        next(watch)
        for val in 1, 2, 3:
            kv.put("a", val)
        join(fork(show))
        show()

        def is_refused():
            try:
                silent.next(timeout=5)
            except RuntimeError as error:
                print(error)

        silent = kv.watch("b", every=True)
        try:
            silent.next(timeout=0.01)
        except TimeoutError:
            kv.put("b", 0), kv.put("b", 1)  # a new watch would begin with the second
        join(fork(is_refused))
    """
    assert run(script, paxoskv_cluster.addresses).splitlines() == [
        "1 2 3",
        "1 2 3",
        "this watch began before the process was forked: begin a new one",
    ]
