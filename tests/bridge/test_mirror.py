"""The mirrors of the clients for threads and for asyncio."""

from __future__ import annotations

import asyncio
import pickle
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from paxoskv import Unavailable, aio, sync
from paxoskv.sync import LocalCluster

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
        replica, alive = mirror._replica(), weakref.ref(mirror)
        del mirror
        assert alive() is None
        kv.get("a/1")  # the client's thread has closed the replica before this call
        assert replica._lifetime.cancel_called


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
