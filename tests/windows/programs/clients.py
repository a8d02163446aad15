"""Uses values, locks, jobs, watches and mirrors with each client, and prints the clients' names."""

import asyncio
import os

import trio

import paxoskv

LONG = 120  # seconds; no timeout or lease may end on a busy machine


async def use(module, name):
    async with module.open_kv(timeout=LONG) as kv:
        await kv.set(f"{name}/a", 0, "Grüße 世界")
        assert (await kv.update(f"{name}/a", str.upper)).val == "GRÜSSE 世界"
        await kv.put(f"large/{name}", large := os.urandom(900_000))
        assert (await kv.get(f"large/{name}")).val == large
        watch = kv.watch(f"{name}/a", 1)
        async with kv.mirror(f"{name}/") as mirror, kv.lock(name, ttl=LONG) as held:
            seen = mirror.revision
            await kv.put(f"{name}/a", 2)
            assert (await anext(watch)).val == 2
            await mirror.wait(after=seen)
            assert mirror[f"{name}/a"] == 2
            assert not held.lost
        await kv.put(f"queue/{name}", name)
        async with kv.claim("queue/", ttl=LONG) as job:
            print(job.entry.val)


def use_blocking():
    with paxoskv.sync.open_kv(timeout=LONG) as kv:
        with kv.mirror("sync/") as mirror, kv.lock("sync", ttl=LONG) as held:
            seen = mirror.revision
            kv.put("sync/a", 2)
            assert next(kv.watch("sync/a")).val == 2
            mirror.wait(after=seen)
            assert mirror["sync/a"] == 2
            assert not held.lost
        kv.put("queue/sync", "sync")
        with kv.claim("queue/", ttl=LONG) as job:
            print(job.entry.val)


trio.run(use, paxoskv, "trio")
asyncio.run(use(paxoskv.aio, "aio"))
use_blocking()
