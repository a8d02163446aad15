"""One call hears of the win of a ``set``, even if its result is lost between threads (R11)."""

from __future__ import annotations

import asyncio
import gc
import math
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import trio

import paxoskv.kv
from paxoskv import Entry, LeaseLost, Unavailable, VersionTaken, aio, sync

from .apis import both, in_asyncio, result, using
from .interrupts import PATIENCE

WRITES = {
    "set": lambda kv: kv.set("k", 0, 6),
    "ttl": lambda kv: kv.set("k", 0, [6], ttl=600),
    "delete": lambda kv: kv.delete("k", 0),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


async def wins(write, kv):
    """Return whether each of two more calls says that it has written the version."""
    results = [False, False]
    for index in range(2):
        with suppress(VersionTaken):
            results[index] = bool(await result(write(kv)))
    return results


async def cancel_as_it_returns(call, monkeypatch):
    """Cancel an asyncio task whose result has left the client's thread, but not yet arrived."""
    is_sent, send = threading.Event(), aio._Call.send
    with monkeypatch.context() as patch:
        patch.setattr(aio._Call, "send", lambda *args: (send(*args), is_sent.set()))
        task = asyncio.create_task(call)
        await asyncio.sleep(0)
        assert is_sent.wait(PATIENCE)  # this blocks the loop, so the task cannot take its result
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def interrupt_as_it_returns(call):
    """Let Ctrl-C come in a thread's call, just as it takes its result from the client's thread."""

    def profile(frame, event, function):
        is_waiting = frame.f_code is sync._Call.wait_for.__code__
        if is_waiting and event == "c_return" and function.__name__ == "get":
            raise KeyboardInterrupt

    sys.setprofile(profile)
    try:
        with pytest.raises(KeyboardInterrupt):
            call()
    finally:
        sys.setprofile(None)


async def lose_result(kv, call, monkeypatch):
    if isinstance(kv, aio.KV):
        await cancel_as_it_returns(call(kv), monkeypatch)
    else:
        interrupt_as_it_returns(lambda: call(kv))


def cancel_too_late(monkeypatch, on_win):
    """Let the next set that wins call ``on_win``, and be cancelled after its last checkpoint."""
    written_entry = paxoskv.kv._written_entry

    async def wait_for_cancellation(*args):
        monkeypatch.setattr(paxoskv.kv, "_written_entry", written_entry)
        entry = await written_entry(*args)
        on_win()
        while trio.current_effective_deadline() > -math.inf:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.001)
        return entry

    monkeypatch.setattr(paxoskv.kv, "_written_entry", wait_for_cancellation)


@both
@in_asyncio
async def test_a_set_is_exclusive_unless_it_says_otherwise(api, paxoskv_cluster):
    async with using(api.open_kv(paxoskv_cluster.addresses, timeout=30)) as kv:
        assert await wins(WRITES["ttl"], kv) == [True, False]
        for options, val in ({"exclusive": True}, [6]), ({"exclusive": False}, [5]):
            with pytest.raises(VersionTaken):
                await result(kv.set("k", 0, val, ttl=600, **options))
        await result(kv.set("k", 9, 0))
        for ver in 0, 4:
            assert (await result(kv.set("k", ver, [6], ttl=600, exclusive=False))).ver == ver


def test_threads_sell_each_item_once(paxoskv_cluster):
    def sell(_):
        sold = 0
        while (seen := kv.get("stock")).val:
            with suppress(VersionTaken, paxoskv.Compacted):
                kv.set("stock", seen.ver + 1, seen.val - 1)
                sold += 1
        return sold

    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, ThreadPoolExecutor(4) as pool:
        kv.set("stock", 0, 20)
        assert sum(pool.map(sell, range(4))) == 20


@both
@each_write
@in_asyncio
async def test_a_repeat_hears_of_a_win_whose_result_was_lost(
    api, write, paxoskv_cluster, monkeypatch
):
    async with using(api.open_kv(paxoskv_cluster.addresses, timeout=30)) as kv:
        for _ in range(2):  # the result of the first repeat is lost too
            await lose_result(kv.namespaced("shop/"), write, monkeypatch)
        assert await wins(write, kv.namespaced("shop/").with_timeout(60)) == [True, False]


def test_another_thread_may_repeat_a_set(paxoskv_cluster):
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, ThreadPoolExecutor() as pool:
        interrupt_as_it_returns(lambda: kv.set("k", 0, 6))
        assert pool.submit(kv.set, "k", 0, 6).result() == Entry("k", 0, 6)


@in_asyncio
async def test_a_repeat_hears_of_a_win_that_a_cancellation_could_not_stop(
    paxoskv_cluster, monkeypatch
):
    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        task = asyncio.create_task(kv.set("k", 0, 6))
        cancel_too_late(monkeypatch, lambda: task.get_loop().call_soon_threadsafe(task.cancel))
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.sleep(0.05)
        assert await wins(WRITES["set"], kv) == [True, False]


@pytest.mark.heavy
@in_asyncio
async def test_a_win_that_outlasts_the_lease_of_its_block_is_reported_once(
    paxoskv_cluster, monkeypatch
):
    """The loss of the lease aborts the call, but the thread still gets the result."""
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, ThreadPoolExecutor() as pool:
        with pytest.raises(LeaseLost), kv.lock("lock", ttl=3):  # noqa: PT012 - as the block ends
            cancel_too_late(monkeypatch, lambda: pool.submit(kv.delete, "lock"))
            entry = kv.set("k", 0, 6)
        assert entry == Entry("k", 0, 6)
        assert await wins(WRITES["set"], kv) == [False, False]


@pytest.mark.heavy
@both
@pytest.mark.parametrize("was_told", [False, True])
@in_asyncio
async def test_a_lost_result_of_settle_leaves_the_win_to_a_repeat_unless_it_was_told_before(
    api, was_told, paxoskv_cluster, monkeypatch
):
    write = WRITES["set"]
    async with using(api.open_kv(paxoskv_cluster.addresses, timeout=30)) as kv:
        await lose_result(kv, write, monkeypatch)
        await result(kv.put("k", "later"))  # so the repeat must ask the members
        for member in range(3):
            paxoskv_cluster.stop(member)
        with pytest.raises(Unavailable) as caught:
            await result(write(kv.with_timeout(0.1)))
        for member in range(3):
            paxoskv_cluster.start(member)
        if was_told:
            assert await result(kv.settle(caught.value))
        await lose_result(kv, lambda kv: kv.settle(caught.value), monkeypatch)
        assert await wins(write, kv) == [not was_told, False]
        assert await result(kv.settle(caught.value)) is was_told


def test_an_unpickled_client_remembers_its_win_when_it_reconnects(paxoskv_cluster, monkeypatch):
    monkeypatch.setattr("paxoskv._bridge.pins.MAX_RECENT", 0)
    with sync.connect(paxoskv_cluster.addresses) as original:
        kv, other = (pickle.loads(pickle.dumps(original)) for _ in range(2))
        with kv, other:
            interrupt_as_it_returns(lambda: kv.set("k", 0, 6))
            kv.get("k")  # the client's thread has now handled the cancellation
            portal = kv._portal
            other.get("k")
            gc.collect()
            portal.join(PATIENCE)
            assert kv._portal is not portal
            assert kv.set("k", 0, 6) == Entry("k", 0, 6)
