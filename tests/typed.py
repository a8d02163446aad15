"""What a type checker must see of the package. mypy checks this file; nothing runs it.

In strict mode, an ``ignore`` that is not needed is an error.
"""

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, assert_type

import paxoskv


def names(held: paxoskv.Held, taken: paxoskv.VersionTaken) -> Callable[[], float]:
    assert_type(held.token, int)
    assert_type(taken.entry, paxoskv.Entry)
    print(paxoskv.LockTimeot)  # type: ignore[attr-defined]
    print(paxoskv.limits.MAX_VALUE_BYTES, paxoskv.errors.Unavailable, paxoskv.kv.KV)
    return paxoskv.leases.now


async def change(any_held: paxoskv.Held, held: paxoskv.TrioHeld, block: paxoskv.Block) -> None:
    await any_held.set(1)
    await held.set(1)
    async with block as entered:
        assert_type(entered, paxoskv.TrioHeld)


async def get_many(kv: paxoskv.KV, threads: paxoskv.sync.KV, tasks: paxoskv.aio.KV) -> None:
    assert_type(await kv.get_many(["foo"]), dict[str, paxoskv.Entry])
    assert_type(threads.get_many({"foo"}), dict[str, paxoskv.Entry])
    assert_type(await tasks.get_many(iter(["foo"])), dict[str, paxoskv.Entry])


async def create(kv: paxoskv.KV, threads: paxoskv.sync.KV, tasks: paxoskv.aio.KV) -> None:
    assert_type(await kv.create("foo", 5, ttl=1), paxoskv.Entry)
    assert_type(threads.create("foo", 5, ttl=1), paxoskv.Entry)
    assert_type(await tasks.create("foo", 5, ttl=1), paxoskv.Entry)


async def mirror(kv: paxoskv.KV, tasks: paxoskv.aio.KV) -> Mapping[str, Any]:
    async with kv.mirror("flags/") as first, tasks.mirror("flags/") as second:
        assert_type(await first.wait(1, after=first.revision), bool)
        assert_type(await second.wait(), bool)
        first["flags/new"] = True  # type: ignore[index]
    with paxoskv.sync.connect() as threads, threads.mirror("flags/") as third:
        assert_type(third.wait(1), bool)
        assert_type(third.age, float)
    return third


async def semaphore(kv: paxoskv.KV, threads: paxoskv.sync.KV, tasks: paxoskv.aio.KV) -> None:
    async with kv.semaphore("foo", 2, wait=1) as first, tasks.semaphore("foo", 2) as second:
        assert_type(first.key, str)
        assert_type(second.token, int)
    assert_type(threads.semaphore("foo", 2)(len)([]), int)


async def claim(kv: paxoskv.KV, threads: paxoskv.sync.KV, tasks: paxoskv.aio.KV) -> paxoskv.Job:
    async with kv.claim("jobs/") as first, tasks.with_timeout(1).claim("jobs/") as second:
        assert_type(first.entry, paxoskv.Entry)
        assert_type(await second.wait_lost(), bool)
    kv.claim("jobs/")(len)  # type: ignore[operator]
    kv.claim("jobs/", retry_delay=timedelta(minutes=1))
    for each in kv, tasks, threads:
        each.with_timeout(timedelta(1)).lock("l", ttl=timedelta(1), wait=timedelta(1))
    tasks.claim("jobs/", retry_delay=lambda n: timedelta(minutes=n))
    threads.claim("jobs/", retry_delay=lambda n: timedelta(minutes=n) if n > 1 else 0.5)
    with threads.claim("jobs/", wait=0) as third:
        return third


async def held(kv: paxoskv.KV, threads: paxoskv.sync.KV, tasks: paxoskv.aio.KV) -> paxoskv.Held:
    async with kv.keep("foo", 1) as first, tasks.keep("foo", 1) as second:
        await first.set(2)
        await second.set(2)
        assert_type(await first.wait_lost(1), bool)
        assert_type(await second.wait_lost(), bool)
    with threads.keep("foo", 1) as third:
        assert_type(third.wait_lost(1), bool)
        assert_type(third.token, int)
    threads.lock("foo").cancel()
    return third
