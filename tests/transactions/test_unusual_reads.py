"""``get_many`` of large values, of full batches, and of keys that are new or purged."""

from __future__ import annotations

from functools import partial
from itertools import count

import pytest
import trio

from paxoskv.client import _version_cache
from paxoskv.limits import MAX_COLUMN_KEYS
from paxoskv.paxos.requests import KIND, READ

from .clusters import cluster, move
from .test_atomic_reads import FAR, FIRST, LAST, beside, fill, small_pages  # noqa: F401

pytestmark = pytest.mark.no_lag


@pytest.mark.usefixtures("small_pages")
async def test_r14_a_read_is_whole_even_if_the_cache_keeps_nothing(monkeypatch):
    async with cluster() as scene:
        await fill(scene.kv)
        far = await scene.client(trip=FAR, timeout=30)
        monkeypatch.setattr(_version_cache.VersionCache, "keep", lambda *_: None)
        read = partial(far.get_many, [FIRST, "bank/b", LAST])
        found, _ = await beside(read, {1: [partial(move, scene.kv, FIRST, LAST)]})
        assert sum(found.values()) == 30


async def test_a_full_batch_leaves_room_for_the_pause():
    keys = [f"k/{number:04}" for number in range(MAX_COLUMN_KEYS)]
    async with cluster(has_transacted=False) as scene:
        async with trio.open_nursery() as nursery:
            for key in keys[31:]:  # one more that is not cached would make a page worthwhile
                nursery.start_soon(scene.kv.put, key, 1)
        assert [*await scene.kv.get_many(keys)] == keys[31:]


@pytest.mark.parametrize("is_purged", [False, True])
async def test_new_keys_with_many_versions_do_not_starve_a_read_of_their_prefix(is_purged):
    async def count_in_new_keys():
        for number in count():
            for _ in range(20):
                await scene.kv.add(f"new/{number}")

    async with cluster() as scene, trio.open_nursery() as nursery:
        if is_purged:
            await scene.kv.set("new/old", 5000, 0)
            await scene.kv.delete("new/old")
            await scene.kv.purge("new/", enable=True)
        far = await scene.client(trip=0.03, timeout=0.5)

        scene.members[0].set_distance(far, 0.03)  # so the pages of a quorum differ
        scene.members[1].stop()
        nursery.start_soon(count_in_new_keys)
        await trio.sleep(0.1)
        assert (await far.get_many(prefix="new/"))["new/0"].val == 20
        nursery.cancel_scope.cancel()


@pytest.mark.usefixtures("small_pages")
async def test_the_versions_that_a_purge_skips_are_not_read():
    async with cluster() as scene:
        await scene.kv.set("bank/old", 1000, 0)
        await scene.kv.delete("bank/old")
        far = await scene.client(trip=FAR, timeout=30)
        read = partial(far.get_many, [FIRST, "bank/b", LAST])
        found, _ = await beside(read, {1: [partial(scene.kv.purge, "bank/", enable=True)]})
        assert found == {}
        assert sum(request[KIND] == READ for request in scene.members[0].requests) < 20
