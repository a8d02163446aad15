"""A client that a bug has ended logs the cause once, names it in each error, and stays closed."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
import trio

from paxoskv import LeaseLost, aio, leases, sync
from paxoskv.locks.agents import agent

from .apis import BLOCKS, both, close, in_asyncio, plant_bug, result, using

WAITS = {
    "watch": lambda kv: first(kv.watch("nothing")),
    "watch_prefix": lambda kv: first(kv.watch_prefix("nothing")),
    "lock": lambda kv: inside(kv.lock("taken"), None),
    "claim": lambda kv: inside(kv.claim("nothing"), None),
    "mirror": lambda kv: inside(kv.mirror("nothing"), lambda mirror: mirror.wait()),
    "wait_lost": lambda kv: inside(kv.lock("foo", ttl=600), lambda held: held.wait_lost()),
}


async def first(items):
    return await anext(items) if hasattr(items, "__anext__") else next(items)


async def inside(block, call):
    async with using(block) as entered:
        await result(call(entered))


def names_the_cause(kind=trio.ClosedResourceError):
    return pytest.raises(kind, match=r"closed, because .* ZeroDivisionError\('a planted bug'\)")


@pytest.fixture
def kv(api, paxoskv_cluster, monkeypatch):
    monkeypatch.setattr(agent, "CLOSE_TIMEOUT", 0.1)
    kv = api.connect(paxoskv_cluster.addresses, timeout=60)
    yield kv
    asyncio.run(close(kv))


@both
@in_asyncio
async def test_the_cause_is_logged_once_and_named_by_later_calls(kv, caplog):
    for _ in range(100):  # a thread then reads on connections of its own
        await result(kv.get("foo"))
    plant_bug(kv)
    kv._portal.join()
    for call in lambda kv: kv.get("foo"), lambda kv: kv.put("foo", 1), *WAITS.values():
        for client in kv, kv.namespaced("view/"):
            with names_the_cause():
                await result(call(client))
    await close(kv)
    (record,) = [each for each in caplog.records if each.levelname == "ERROR"]
    assert record.name == "paxoskv"
    assert 'raise ZeroDivisionError("a planted bug")' in caplog.text


@both
@pytest.mark.parametrize("wait", WAITS)
@in_asyncio
async def test_a_call_in_progress_names_it(kv, wait, paxoskv_cluster):
    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as other, other.lock("taken", ttl=600):
        plant_bug(kv, after=0.2)
        with names_the_cause():
            await WAITS[wait](kv)


@both
@pytest.mark.parametrize("block", ["lock", "semaphore", "keep", "claim"])
@pytest.mark.parametrize("kind", [trio.ClosedResourceError, LeaseLost])
@in_asyncio
async def test_a_block_and_its_calls_name_it(kv, block, kind, monkeypatch):
    async def work(held):
        plant_bug(kv)
        if isinstance(kv, aio.KV):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(60)
        kv._portal.join()
        if kind is LeaseLost:
            monkeypatch.setattr(leases, "now", lambda end=held.until: end)
        with names_the_cause(kind):
            await result(kv.put("bar", 1))

    await result(kv.put("jobs/1", 1))
    with names_the_cause(kind):
        await inside(BLOCKS[block](kv, 600), work)


@pytest.mark.heavy
@both
@in_asyncio
async def test_it_is_named_while_the_client_still_waits_for_its_blocks(kv, monkeypatch):
    async def work(held):
        plant_bug(kv)
        with names_the_cause():
            await result(held.wait_lost())
        running.append(not kv._portal._ended)

    running = []
    monkeypatch.setattr(agent, "CLOSE_TIMEOUT", 2)
    with suppress(trio.ClosedResourceError):
        await inside(kv.lock("foo", ttl=600), work)
    assert running == [True]


@both
@in_asyncio
async def test_an_ordinary_close_reports_no_failure(kv, caplog):
    await result(kv.put("foo", 1))
    await close(kv)
    with pytest.raises(trio.ClosedResourceError, match=r"^this client is closed$"):
        await result(kv.put("foo", 1))
    assert "has failed" not in caplog.text
