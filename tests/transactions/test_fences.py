"""A transaction with a fence commits only while the store shows that holder."""

from __future__ import annotations

import pickle
from contextlib import suppress
from functools import partial

import pytest
import trio

from paxoskv import LeaseLost, Put
from tests.bridge.apis import BLOCKS, both, close, in_asyncio, result, using
from tests.client.together import together

from .clusters import STAGED, TRIP, cluster, keep_records_apart, trips, vals

pytestmark = pytest.mark.no_lag

HOLDS = ["lock", "semaphore", "claim"]


def fenced(kv, held, val, keys="xy"):
    return kv.transact([*keys], lambda _: dict.fromkeys(keys, Put(val)), fence=held)


def copied(held):
    return pickle.loads(pickle.dumps(held))


@pytest.mark.parametrize("kind", HOLDS)
async def test_a_handle_or_its_copy_writes_until_the_block_ends(kind):
    async with cluster() as scene:
        app, runs = await scene.client(namespace="app/"), []
        kv = await scene.client(namespace="elsewhere/")
        await app.put("jobs/1", 1)
        async with BLOCKS[kind](app, 1) as held:
            handles = held, copied(held)
            for number in range(12):  # the lease is renewed meanwhile, and the copy's runs out
                writes = dict.fromkeys("xy", Put(number))
                plan = partial(lambda writes, _: runs.append(None) or writes, writes)
                await kv.transact([*writes], plan, fence=handles[number % 2])
            assert handles[1].lost
        assert len(runs) == 12
        await app.put("jobs/1", 1)
        for handle in handles:
            with pytest.raises(LeaseLost, match="has written nothing"):
                await fenced(kv, handle, "late")
        async with BLOCKS[kind](app, 1):  # the same client holds it again
            with pytest.raises(LeaseLost, match=f"the lock '{held.key}' was lost"):
                await fenced(app, held, "late")
        assert vals(await scene.kv.get_many(["app/x"], prefix="else")) == dict.fromkeys(
            ["elsewhere/x", "elsewhere/y"], 11
        )


@pytest.mark.parametrize(("step", "keys"), [(0, "xy"), (1, ""), (STAGED, "x"), (STAGED, "xy")])
async def test_a_lock_that_is_lost_before_the_second_read_fences_the_call_off(step, keys):
    async def free():
        await trio.sleep(step * TRIP)
        await scene.kv.delete("lock")

    async def write_stale():
        with pytest.raises(LeaseLost):
            await fenced(far, held, "stale", keys)

    async with cluster() as scene:
        far = await scene.client()
        with suppress(LeaseLost):
            async with far.lock("lock", ttl=60) as held:
                await together(free, write_stale)
        assert await scene.kv.get_many(["x", "y"]) == {}


async def test_a_fence_does_not_let_its_function_run_for_a_stale_holder():
    async with cluster() as scene:
        async with scene.kv.lock("lock") as held:
            pass
        with pytest.raises(LeaseLost):
            await scene.kv.transact([], lambda _: 1 / 0, fence=held)


async def test_in_a_function_lost_tells_what_a_listed_lock_shows():
    async def is_lost(handle):
        after = await kv.transact([handle.key], lambda _: {"lost": Put(handle.lost)})
        return after["lost"].val

    async with cluster() as scene:
        kv = scene.kv.namespaced("app/")
        async with kv.lock("lock", ttl=60) as held:
            copy = copied(held)
            assert not await is_lost(copy)
        async with kv.lock("lock"):
            assert await is_lost(copy)
        assert not copy.lost, "outside a function, a copy has only its clock"


async def test_only_a_holder_is_a_fence():
    async with cluster() as scene, scene.kv.keep("kept", 1) as kept, scene.kv.lock("lock") as held:
        for wrong, kind in (kept, "a kept"), (copied(kept), "a kept"), (held.token, "int"):
            with pytest.raises(TypeError, match=f"a fence is .* not {kind}"):
                await fenced(scene.kv, wrong, 1)
        assert await scene.kv.get("x") is None


async def test_a_copy_needs_no_class_that_the_previous_release_lacks():
    async with cluster() as scene:
        await scene.kv.put("jobs/1", 1)
        async with scene.kv.lock("lock") as held, scene.kv.claim("jobs/") as job:
            assert b"Fence" not in pickle.dumps([held, job])


async def test_fenced_writes_run_side_by_side_and_take_no_further_round_trip(monkeypatch):
    keep_records_apart(monkeypatch)
    async with cluster() as scene:
        kv = await scene.client()
        async with kv.lock("lock", ttl=30) as held:
            calls = [partial(fenced, kv, held, n, [f"rows/{n}", f"index/{n}"]) for n in range(20)]
            assert await trips(together(*calls)) == 5


@both
@in_asyncio
async def test_the_handles_of_threads_and_asyncio_are_fences(api, paxoskv_cluster):
    kv = api.connect(paxoskv_cluster.addresses, timeout=30, namespace="app/")
    try:
        await result(kv.put("jobs/1", 1))
        for kind in HOLDS:
            async with using(BLOCKS[kind](kv, 60)) as held:
                handles = held, copied(held)
                for handle in handles:
                    await result(fenced(kv, handle, kind))
            for handle in handles:
                with pytest.raises(LeaseLost):
                    await result(fenced(kv, handle, "late"))
            assert vals(await result(kv.get_many(["x", "y"]))) == {"x": kind, "y": kind}
        async with using(kv.keep("kept", 1, ttl=60)) as kept:
            with pytest.raises(TypeError, match="a kept value"):
                await result(fenced(kv, kept, 1))
    finally:
        await close(kv)
