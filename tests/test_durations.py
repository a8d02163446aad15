"""Wherever a call takes seconds, it also takes a ``timedelta``."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
import trio

from paxoskv import LockTimeout, Put, aio, byhand, open_kv, status, sync
from tests.support.expiring import expiring

MINUTE, MOMENT = timedelta(minutes=1), timedelta(milliseconds=1)

WRITES = {
    "set": lambda kv, key: kv.set(key, 0, 1, ttl=MINUTE),
    "propose": lambda kv, key: kv.propose(key, 0, 1, ttl=MINUTE),
    "put": lambda kv, key: kv.put(key, 1, ttl=MINUTE),
    "create": lambda kv, key: kv.create(key, 1, MINUTE),
    "update": lambda kv, key: kv.update(key, lambda _: 1, ttl=MINUTE),
    "add": lambda kv, key: kv.add(key, ttl=MINUTE),
    "modify": lambda kv, key: kv.modify(key, lambda _: Put(1, MINUTE)),
    "transact": lambda kv, key: kv.transact([key, "other"], lambda _: {key: Put(1, MINUTE)}),
}


def blocks(kv):
    """Return a block of each kind, by the key that has its lease."""
    return {
        "keep": kv.keep("keep", 1, ttl=MINUTE),
        "lock": kv.lock("lock", ttl=MINUTE, wait=MINUTE),
        "permit/0": kv.semaphore("permit", 1, ttl=MINUTE, wait=MINUTE),
        "put#lock": kv.claim("put", ttl=MINUTE, wait=MINUTE),
    }


async def use(client):
    kv = client.with_timeout(MINUTE)
    for key, write in WRITES.items():
        await write(kv, key)
        assert (await kv.get(key)).ttl == 60
    for key, block in blocks(kv).items():
        async with block as held:
            assert ((await kv.get(key)).ttl, await held.wait_lost(MOMENT)) == (60, False)
    async with kv.mirror("none/") as mirror:
        assert not await mirror.wait(MOMENT)


async def test_on_trio(autojump_clock):
    async with expiring() as (members, other):
        addresses = [members[0].address]
        async with open_kv(addresses, timeout=MINUTE) as kv:
            await use(kv)
            async with other.lock("taken"):
                for wait in timedelta(), MINUTE:
                    began = trio.current_time()
                    with pytest.raises(LockTimeout):
                        async with kv.lock("taken", wait=wait):
                            pass
                    assert trio.current_time() - began == pytest.approx(wait.seconds, abs=1)
            for ttl in timedelta(), -MINUTE, timedelta.max:
                with pytest.raises(ValueError, match="a ttl is"):
                    await kv.put("k", 1, ttl=ttl)
                with pytest.raises(ValueError, match="a ttl is"):
                    kv.lock("k", ttl=ttl)
        assert await status.cluster_status(addresses, MINUTE)
        async with byhand.open_proposer(addresses, "k", 0, timeout=MINUTE) as proposer:
            assert (await proposer.prepare(5)).quorum


def test_with_asyncio(paxoskv_cluster):
    async def main():
        async with aio.open_kv(paxoskv_cluster.addresses, timeout=MINUTE) as kv:
            await use(kv)

    asyncio.run(main())


def test_with_threads(paxoskv_cluster):
    with sync.open_kv(paxoskv_cluster.addresses, timeout=MINUTE) as client:
        kv = client.with_timeout(MINUTE)
        for key, write in WRITES.items():
            write(kv, key)
            assert kv.get(key).ttl == 60
        for key, block in blocks(kv).items():
            with block as held:
                assert (kv.get(key).ttl, held.wait_lost(MOMENT)) == (60, False)
        with kv.mirror("none/") as mirror:
            assert not mirror.wait(MOMENT)
        assert kv.watch("set").next(MINUTE).val == 1
