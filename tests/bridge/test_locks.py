"""Keep and lock for threads and for asyncio."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from paxoskv import LeaseLost, LockTimeout, aio, sync


def stop_two(cluster: sync.LocalCluster) -> None:
    cluster.stop(0)
    cluster.stop(1)


# --- threads -----------------------------------------------------------------------------


def test_threads_have_a_lock_one_after_the_other(paxoskv_cluster: sync.LocalCluster) -> None:
    inside: list[int] = []
    tokens: list[int] = []

    def work(number: int) -> None:
        with kv.lock("foo") as held:
            inside.append(number)
            tokens.append(held.token)
            time.sleep(0.001)
            assert inside.pop() == number
            assert not inside

    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        with ThreadPoolExecutor(8) as pool:
            assert len([*pool.map(work, range(24))]) == 24
        assert tokens == sorted(set(tokens))
        with kv.lock("foo"), pytest.raises(LockTimeout), kv.lock("foo", wait=0):
            raise AssertionError


def test_a_value_is_kept_while_the_block_of_a_thread_runs(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        with kv.keep("foo", 5, ttl=1.5) as kept:
            time.sleep(2.5)
            assert kv.get("foo").val == 5
            assert not kept.lost
        assert kv.get("foo") is None


def lose(kv: sync.KV, cluster: sync.LocalCluster, call: Callable[[], object]) -> None:
    """Make a call in a block that has lost its lock."""
    with kv.lock("foo", ttl=0.5) as held:
        stop_two(cluster)
        while not held.lost:
            time.sleep(0.01)
        call()


@pytest.mark.parametrize(
    "call",
    [
        lambda kv: kv.get("bar"),
        lambda kv: kv.update("bar", lambda old: old),
        lambda kv: next(kv.scan()),
        lambda kv: kv.lock("bar").__enter__(),
        lambda _: None,
    ],
)
def test_a_thread_that_lost_its_lock_is_told_by_its_next_call_or_at_the_end(
    paxoskv_cluster: sync.LocalCluster, call: Callable[[sync.KV], object]
) -> None:
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        with pytest.raises(LeaseLost, match="the lock 'foo'") as raised:
            lose(kv, paxoskv_cluster, lambda: call(kv))
        assert not hasattr(raised.value, "__notes__")


@pytest.mark.parametrize(
    "wait", [lambda kv: [*kv.watch("bar")], lambda kv: kv.lock("taken").__enter__()]
)
def test_a_thread_that_waits_is_told_at_once(
    paxoskv_cluster: sync.LocalCluster, wait: Callable[[sync.KV], object]
) -> None:
    def work() -> None:
        with kv.lock("foo", ttl=0.5):
            threading.Timer(0.1, stop_two, [paxoskv_cluster]).start()
            wait(kv)

    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        kv.put("taken", [bytes(16)], ttl=60)
        began = time.monotonic()
        with pytest.raises(LeaseLost):
            work()
        assert time.monotonic() - began < 10


def test_an_error_of_the_block_of_a_thread_is_never_hidden(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    def fail() -> None:
        raise EOFError

    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        with pytest.raises(EOFError), kv.keep("foo", 5):
            raise EOFError
        assert kv.get("foo") is None
        with pytest.raises(EOFError) as raised:
            lose(kv, paxoskv_cluster, fail)
        assert "LeaseLost" in raised.value.__notes__[0]


def test_another_thread_may_end_the_block(paxoskv_cluster: sync.LocalCluster) -> None:
    """Web frameworks do that, with their pools of threads."""
    with sync.open_kv(paxoskv_cluster.addresses) as kv, ThreadPoolExecutor(1) as pool:
        lock = kv.lock("foo")
        pool.submit(lock.__enter__).result()
        lock.__exit__(None, None, None)
        assert pool.submit(kv.get, "foo").result() is None


FORK = """
import os, sys, time
from paxoskv import sync

with sync.open_kv(sys.argv[1:]) as kv, kv.lock("foo", ttl=1) as held:
    if not os.fork():
        while not held.lost:  # nobody renews this copy
            time.sleep(0.01)
        with sync.open_kv(sys.argv[1:]) as own:
            print(own.put("bar", 5).val)
        sys.exit()
    os.wait()
"""


def test_a_process_that_is_forked_in_a_block_may_have_a_client_of_its_own(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    command = [sys.executable, "-c", FORK, *paxoskv_cluster.addresses]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout == "5\n", done.stderr


# --- asyncio -----------------------------------------------------------------------------


def test_in_asyncio_a_lost_lock_cancels_its_block(paxoskv_cluster: sync.LocalCluster) -> None:
    async def main() -> None:
        async with aio.open_kv(paxoskv_cluster.addresses) as kv:
            async with kv.keep("foo", 5, ttl=1.5), kv.lock("bar") as held:
                await asyncio.sleep(2)
                assert (await kv.get("foo")).val == 5
                assert not held.lost
            assert await kv.get("foo") is None
            async with kv.lock("bar", ttl=0.5):
                stop_two(paxoskv_cluster)
                await asyncio.sleep(60)

    with pytest.raises(LeaseLost, match="the lock 'bar'"):
        asyncio.run(main())


def test_if_all_tasks_are_cancelled_a_block_has_its_lock_to_its_end(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    """``asyncio.run`` does that at its end, and so do many programs on SIGTERM."""

    async def work(inside: asyncio.Event) -> None:
        async with aio.open_kv(paxoskv_cluster.addresses) as kv, kv.lock("foo") as held:
            try:
                inside.set()
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(0.05)
                await kv.put("cleaned up", not held.lost)

    async def main() -> asyncio.Task[None]:
        inside = asyncio.Event()
        task = asyncio.create_task(work(inside))
        await inside.wait()
        return task

    assert asyncio.run(main()).cancelled()
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert {entry.key: entry.val for entry in kv.scan()} == {"cleaned up": True}
