"""The views that `namespaced` and `with_timeout` return, for threads and for asyncio."""

from __future__ import annotations

import math
import pickle
import threading
from typing import Any

import pytest
import trio

from paxoskv import Entry, TooLarge, Unavailable, sync
from paxoskv.limits import MAX_KEY_BYTES

from .apis import both, close, leaves_nothing, result, stop_two, using
from .scripts import run


@both
@leaves_nothing
async def test_a_view_has_all_kinds_of_calls(api: Any, paxoskv_cluster: sync.LocalCluster) -> None:
    async with using(api.connect(paxoskv_cluster.addresses, namespace="t/", timeout=30)) as kv:
        await result(kv.put("outside", 0))
        threads = {*threading.enumerate()}
        view = kv.namespaced("t/").namespaced("u/")
        assert (type(view), view.namespace) == (api.KV, "t/t/u/")
        assert await result(view.add("a/n", 2)) == 2
        assert await result(view.update("a/n", lambda old: old + 1)) == Entry("a/n", 1, 3)
        async with using(view.mirror("")) as mirror:
            assert mirror == {"a/n": 3}
        async with using(view.lock("l", owner="me")) as held:
            assert (held.key, await result(kv.contenders("t/u/l"))) == ("l", ["me"])
            names = view.children("")
            assert ([*names] if api is sync else [each async for each in names]) == ["a/", "l"]
            assert await result(view.delete_prefix("")) == 1
        assert not [each for each in {*threading.enumerate()} - threads if each.name == "paxoskv"]


@both
@leaves_nothing
async def test_a_view_ends_with_its_client_but_not_the_reverse(
    api: Any, paxoskv_cluster: sync.LocalCluster
) -> None:
    original = api.connect(paxoskv_cluster.addresses, namespace="t/", timeout=30)
    views = original.namespaced("a/"), original.namespaced("").namespaced("a/")
    kv, view, other = pickle.loads(pickle.dumps((original, *views)))
    async with using(view):
        await result(view.put("k", 1))
    for call in (view.get, view.scan, view.mirror, lambda key: using(view.lock(key)).__aenter__()):
        with pytest.raises(trio.ClosedResourceError, match="this view is closed"):
            await result(call("k"))
    assert (await result(kv.get("a/k"))).val == (await result(other.get("k"))).val == 1
    await close(kv)
    with pytest.raises(trio.ClosedResourceError, match="this client is closed"):
        await result(other.get("k"))


@both
def test_arguments_are_checked_without_connecting(
    api: Any, paxoskv_cluster: sync.LocalCluster
) -> None:
    threads = {*threading.enumerate()}
    view = api.connect(paxoskv_cluster.addresses).namespaced("/" * (MAX_KEY_BYTES - 3))
    for call, *rest in ([view.lock], [view.keep, 1], [view.semaphore, 1]):
        call("a", *rest)
        with pytest.raises(TooLarge):
            call("long", *rest)
        with pytest.raises(ValueError, match="renewed for as long as its block runs"):
            call("a", *rest, ttl=math.inf)
    with pytest.raises(TooLarge):
        view.mirror("long")
    assert {*threading.enumerate()} <= threads


@pytest.mark.processes
def test_views_keep_their_client_and_survive_a_fork(paxoskv_cluster: sync.LocalCluster) -> None:
    script = """
        import gc, resource
        from paxoskv import sync
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        patient = sync.connect(timeout=10).with_timeout(30)
        views = [*map(patient.namespaced, [f"{n}/" for n in range(150)])]
        del patient
        gc.collect()
        def count():
            with views[0].lock("l"):
                print({each.add("n") for each in views})
        count()
        join(fork(count))
        count()
    """
    assert run(script, paxoskv_cluster.addresses).split() == ["{1}", "{2}", "{3}"]


@both
@leaves_nothing
async def test_a_timeout_survives_namespaces_and_pickles(
    api: Any, paxoskv_cluster: sync.LocalCluster
) -> None:
    original = api.connect(paxoskv_cluster.addresses, namespace="t/", timeout=30)
    made = (
        original.with_timeout(0.05),
        original.with_timeout(0.05).namespaced("a/"),
        original.namespaced("a/").with_timeout(9).namespaced("").with_timeout(0.05),
    )
    kv, *views = pickle.loads(pickle.dumps((original, *made)))
    assert [each.namespace for each in views] == ["t/", "t/a/", "t/a/"]
    async with using(kv):
        assert [await result(each.with_timeout(30).add("n")) for each in views] == [1, 1, 2]
        stop_two(paxoskv_cluster)
        for view in views:
            with pytest.raises(Unavailable, match=r"^get 'n': not done within 0\.05 s"):
                await result(view.get("n"))
        for block in view.lock("l"), pickle.loads(pickle.dumps((kv, view.lock("l"))))[1]:
            with pytest.raises(Unavailable, match=r"^lock 'l': not done within 0\.05 s"):
                await using(block).__aenter__()
        await close(block._client._root)
        with pytest.raises(Unavailable, match=r"within 0\.05 s"):
            await using(view.mirror("")).__aenter__()
        with pytest.raises(Unavailable, match=r"within 0\.05 s"):
            await result((next if api is sync else anext)(view.scan()))
        paxoskv_cluster.start(0)
        await close(views[0])
        with pytest.raises(trio.ClosedResourceError, match="this view is closed: call with_time"):
            await result(views[0].get("n"))
        assert (await result(kv.get("n"))).val == 1


@both
def test_only_a_view_with_a_timeout_needs_this_release_to_unpickle(api: Any) -> None:
    kv = api.connect("127.0.0.1:1")
    assert b"with_timeout" not in pickle.dumps((kv, kv.namespaced("a/")))
    with pytest.raises(ValueError, match="a timeout is more than 0"):
        kv.with_timeout(0)
