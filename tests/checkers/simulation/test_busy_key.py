"""Distant writers leave their key no idle moment. All other work on that key still gets done."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from paxoskv import LockTimeout

from .contention import WARM_UP, run

pytestmark = pytest.mark.heavy

FAR = 0.02
TRIP = 2 * FAR
WRITERS = 6


@asynccontextmanager
async def busy(world, write):
    """Let distant clients repeat a call, and yield another distant client."""

    async def repeat(host):
        async with world.client(host, FAR) as kv:
            while True:
                await write(kv)

    await trio.sleep(WARM_UP)
    async with trio.open_nursery() as nursery:
        for number in range(WRITERS):
            nursery.start_soon(repeat, f"c{number}")
        await trio.sleep(WARM_UP)
        async with world.client("other", FAR) as kv:
            await kv.get("anything")
            yield kv
        nursery.cancel_scope.cancel()


async def put(kv):
    await kv.put("a/busy", 1)


@pytest.mark.parametrize(
    "call",
    [
        lambda kv: kv.get("a/busy"),
        lambda kv: kv.delete("a/busy"),
        lambda kv: kv.delete_prefix("a/"),
    ],
    ids=["get", "delete", "delete_prefix"],
)
def test_a_call_on_a_busy_key_waits_for_one_pass_through_the_queue(call):
    async def scene(world):
        async with busy(world, put) as kv:
            for _ in range(3):
                with trio.fail_after((WRITERS + 20) * TRIP):
                    assert await call(kv)
                await trio.sleep(3 * TRIP)  # until a deleted key has a value again

    run(0, scene)


def test_a_purge_and_a_compaction_finish_around_a_busy_key():
    async def scene(world):
        async with busy(world, put) as kv:
            for key in "a/before", "a/later":
                await kv.put(key, 1)
                await kv.delete(key)
            with trio.fail_after(3):
                assert await kv.purge("a/", enable=True) == 2
                await kv.compact("a/")

    run(0, scene)


def test_a_lease_on_a_busy_key_lasts_while_its_holder_lives_and_expires_after_that():
    """Each attempt of a poller joins the lock's queue and leaves it, which are two writes."""
    ttl, taken = 1, []

    async def poll(kv):
        await is_held.wait()
        with suppress(LockTimeout):
            async with kv.lock("leader", ttl=ttl, wait=0.1):
                taken.append(trio.current_time())

    async def hold(world):
        async with world.client("holder", FAR) as kv, kv.lock("leader", ttl=ttl):
            is_held.set()
            await trio.sleep_forever()

    async def scene(world):
        await trio.sleep(WARM_UP)
        world.nursery.start_soon(hold, world)
        async with busy(world, poll):
            await trio.sleep(2 * ttl)
            assert not taken
            world.kill("holder")
            await trio.sleep(2 * ttl + 1)
            assert taken

    is_held = trio.Event()
    run(0, scene)
