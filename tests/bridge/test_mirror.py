"""The mirrors of the clients for threads and for asyncio."""

from __future__ import annotations

import asyncio
import logging
import pickle
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import pytest
import trio

from paxoskv import Unavailable, aio, sync
from paxoskv.sync import LocalCluster

from .apis import both, in_asyncio, result, stop_two, using
from .scripts import run


def test_asyncio(paxoskv_cluster: LocalCluster) -> None:
    async def main() -> None:
        async with aio.connect(paxoskv_cluster.addresses) as kv:
            await kv.put("a/1", 1)
            async with kv.mirror("a/") as mirror:
                assert mirror == {"a/1": 1}
                changed, _ = await asyncio.gather(mirror.wait(30), kv.delete("a/1"))
                assert changed
                assert not mirror
            with pytest.raises(trio.ClosedResourceError):
                await mirror.wait(30)

    asyncio.run(main())


def test_without_a_block_the_first_read_waits(paxoskv_cluster: LocalCluster) -> None:
    with sync.connect(paxoskv_cluster.addresses) as kv:
        kv.put("a/1", 1)
        mirror = kv.mirror("a/")
        assert mirror["a/1"] == 1
        assert pickle.loads(pickle.dumps(mirror)) == {"a/1": 1}
        copy, alive = mirror._copy(), weakref.ref(mirror)
        del mirror
        assert alive() is None
        kv.get("a/1")  # the client's thread has closed the copy before this call
        assert copy._task is None


def test_a_mirror_that_could_not_load_recovers(paxoskv_cluster: LocalCluster) -> None:
    with sync.connect(paxoskv_cluster.addresses, timeout=0.5) as kv:
        paxoskv_cluster.stop(0)
        paxoskv_cluster.stop(1)
        mirror = kv.mirror("")
        with pytest.raises(Unavailable):
            mirror.get("foo", "a default would be a lie")
        paxoskv_cluster.start(0)
        while mirror.age > 60:
            time.sleep(0.01)
        assert mirror == {}


@pytest.mark.parametrize("closed", ["mirror", "client"])
def test_closing_ends_a_wait_and_keeps_the_values(
    paxoskv_cluster: LocalCluster, closed: str
) -> None:
    with sync.connect(paxoskv_cluster.addresses) as kv, ThreadPoolExecutor(1) as pool:
        kv.put("foo", 1)
        with kv.mirror("") as mirror:
            waiting = pool.submit(mirror.wait, 30)
            assert not mirror.wait(0.05)
            (mirror if closed == "mirror" else kv).close()
            with pytest.raises(trio.ClosedResourceError):
                waiting.result()
        assert mirror == {"foo": 1}


def test_an_iteration_survives_changes(paxoskv_cluster: LocalCluster) -> None:
    with sync.connect(paxoskv_cluster.addresses) as kv:
        kv.put("a", 1)
        kv.put("b", 2)
        with kv.mirror("") as mirror:
            keys, items, seen = iter(mirror), iter(mirror.items()), mirror.revision
            kv.delete("b")
            assert mirror.wait(30, after=seen)
            assert ({*keys}, dict(items)) == ({"a", "b"}, {"a": 1, "b": 2})


@both
@in_asyncio
async def test_it_follows_while_any_of_its_blocks_runs(
    api: Any, paxoskv_cluster: LocalCluster
) -> None:
    async with using(api.connect(paxoskv_cluster.addresses, timeout=30)) as kv:
        await result(kv.put("foo", 0))  # first, because a mirror of `sync` starts to load at once
        mirror = kv.mirror("")
        for val in range(3):
            async with using(mirror):
                assert mirror == {"foo": val}
                async with using(mirror):
                    seen = mirror.revision
                await result(kv.delete("foo"))
                assert await result(mirror.wait(30, after=seen))
            with pytest.raises(trio.ClosedResourceError):
                await result(mirror.wait(30))
            await result(kv.put("foo", val + 1))


@both
@in_asyncio
async def test_a_block_right_after_another_has_the_writes_of_that_one(
    api: Any, paxoskv_cluster: LocalCluster
) -> None:
    async with using(api.connect(paxoskv_cluster.addresses, timeout=30)) as kv:
        await result(kv.put("foo", 0))
        mirror = kv.mirror("")
        for val in range(10):
            async with using(mirror):
                assert mirror == {"foo": val}
                await result(kv.put("foo", val + 1))


def test_a_logging_filter_may_read_a_mirror_that_is_not_loaded(
    paxoskv_cluster: LocalCluster,
) -> None:
    def read(_: logging.LogRecord) -> bool:
        try:
            outcomes.put(mirror.get("level"))
        except Exception as error:  # noqa: BLE001
            outcomes.put(error)
        return False

    outcomes: SimpleQueue[object] = SimpleQueue()
    logger = logging.getLogger("paxoskv.mirror")
    stop_two(paxoskv_cluster)
    with sync.connect(paxoskv_cluster.addresses, timeout=0.2) as kv:
        busy = threading.Event()
        kv._portal.soon(busy.wait)  # until the filter is there
        mirror = kv.mirror("")
        logger.addFilter(read)
        try:
            busy.set()
            assert isinstance(outcomes.get(timeout=30), Unavailable)
        finally:
            logger.removeFilter(read)


@pytest.mark.processes
def test_only_a_child_with_an_open_mirror_starts_by_itself(paxoskv_cluster: LocalCluster) -> None:
    script = """
        from paxoskv import aio, sync
        kv = sync.connect(timeout=30, namespace="app/")
        kv.put("flag", 1)

        def stays_idle():
            assert threading.active_count() == 1

        def follows():
            descriptors = len(os.listdir("/dev/fd"))
            until(lambda: len(os.listdir("/dev/fd")) > descriptors)
            assert time.monotonic() - forked >= 1
            until(lambda: flags._latest.copy.loaded and not flags._latest.portal.inherited)
            assert flags == {"flag": 1}

        async def main():
            global flags, forked
            flags = aio.connect(timeout=30, namespace="app/").mirror("")
            join(fork(stays_idle))
            async with flags:
                forked = time.monotonic()
                join(fork(follows))

        join(fork(stays_idle))
        flags = kv.mirror("")
        forked = time.monotonic()
        join(fork(follows))
        flags.close()
        join(fork(stays_idle))
        asyncio.run(main())
    """
    assert run(script, paxoskv_cluster.addresses) == ""


@pytest.mark.processes
def test_a_child_that_closes_its_mirrors_has_one_thread(paxoskv_cluster: LocalCluster) -> None:
    script = """
        from paxoskv import sync
        kv = sync.connect(timeout=30)
        kv.put("flag", 1)
        flags, others = kv.mirror("flag"), kv.namespaced("other/").mirror("")
        assert flags == {"flag": 1}

        def threads():
            if sys.platform == "linux":
                return len(os.listdir("/proc/self/task"))
            return threading.active_count()

        def at_once():
            flags.close()
            assert threads() > 1
            others.close()
            assert flags == {"flag": 1}
            assert threads() == 1
            assert kv.get("flag").val == 1

        def after_a_read():
            assert flags["flag"] == 1
            at_once()

        def after_their_own_start():
            until(lambda: "paxoskv" in [each.name for each in threading.enumerate()])
            at_once()

        def with_their_client():
            kv.close()
            assert threads() == 1

        def under_a_lock():
            with kv.lock("lock", ttl=60):
                flags.close()
                others.close()
                assert threads() == 2

        def beside_a_first_call():
            def call_after_the_check(frame, event, _):
                if (frame.f_code.co_name, event) == ("is_needed", "return"):
                    sys.setprofile(None)
                    kv.get("flag")

            assert flags["flag"] == 1
            flags.close()
            sys.setprofile(call_after_the_check)
            others.close()
            assert threads() > 1
            kv.close()
            until(lambda: threads() == 1)

        cases = at_once, after_a_read, after_their_own_start, with_their_client, under_a_lock
        for child in [*map(fork, cases), fork(beside_a_first_call)]:
            join(child)
    """
    assert run(script, paxoskv_cluster.addresses) == ""


@pytest.mark.processes
def test_a_child_catches_up_with_what_it_has_inherited(paxoskv_cluster: LocalCluster) -> None:
    script = """
        from paxoskv import sync
        sync.MIRROR_FORK_WAIT = 30
        kv = sync.connect()
        kv.put("old", 1)
        flags = kv.mirror("")
        assert flags == {"old": 1}

        def child():
            kv.delete("old")
            kv.put("new", 2)
            assert flags == {"new": 2}
            seen = flags.revision
            kv.put("new", 3)
            assert flags.wait(after=seen) and flags["new"] == 3

        join(fork(child))
        until(lambda: flags == {"new": 3})
    """
    assert run(script, paxoskv_cluster.addresses) == ""
