"""A caller in many blocks pays for them as for one, and still learns of each loss."""

from __future__ import annotations

import sys
from contextlib import AsyncExitStack, ExitStack, contextmanager
from threading import Timer

import pytest
import trio

import paxoskv
from paxoskv import LeaseLost, leases, sync
from paxoskv.locks import entered_blocks
from tests.support.expiring import expiring
from tests.support.waiting import until

from .apis import both, in_asyncio, result, using

MANY = 60


@contextmanager
def counting():
    """Collect this thread's calls of the package's functions, which unlike its CPU time repeat."""
    calls, folder = [], paxoskv.__path__[0]

    def note(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(folder):
            calls.append(frame.f_code.co_name)

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(before)


async def costs(kv):
    """Return what a brief lock and some reads cost, under one lock and under many."""
    found = []
    async with AsyncExitStack() as shards:
        for number in range(MANY):
            await shards.enter_async_context(using(kv.lock(f"shards/{number}", ttl=600)))
            if number in {0, MANY - 1}:
                await result(kv.get("setting"))
                with counting() as calls:
                    async with using(kv.lock("brief")):
                        await result(kv.get("setting"))
                    await result(kv.get("setting"))
                found.append(calls)
    return found


@pytest.mark.heavy
@both
@in_asyncio
async def test_a_call_does_not_visit_each_enclosing_block(api, paxoskv_cluster):
    async with using(api.connect(paxoskv_cluster.addresses, timeout=30)) as kv:
        one, many = await costs(kv)
    assert len(many) < len(one) + MANY / 2


async def test_nor_does_an_entry_on_trio(autojump_clock):
    async with expiring(1) as (_, kv):
        _, many = await costs(kv)
    assert "would_deadlock_on" not in many


@both
@in_asyncio
async def test_an_expiry_is_seen_before_the_clients_thread_has_noticed(
    api, paxoskv_cluster, monkeypatch
):
    async with using(api.connect(paxoskv_cluster.addresses, timeout=30)) as kv:
        with pytest.raises(LeaseLost, match="'short'"):  # noqa: PT012
            async with using(kv.lock("outer", ttl=600)):
                await result(kv.get("k"))
                async with using(kv.lock("short", ttl=60)), using(kv.lock("inner", ttl=600)):
                    await result(kv.get("k"))
                    now = leases.now
                    monkeypatch.setattr(leases, "now", lambda: now() + 100)
                    await result(kv.put("late", 1))
        assert await result(kv.get("late")) is None


@pytest.mark.parametrize("is_waiting", [True, False])
def test_a_loss_among_many_blocks_ends_the_current_or_the_next_call(paxoskv_cluster, is_waiting):
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, ExitStack() as blocks:
        held = [blocks.enter_context(kv.lock(f"l{number}", ttl=600)) for number in range(5)]
        kv.get("k")
        loss = Timer(0.05, kv._portal.soon, [held[2]._held._acquisition.lose])
        loss.start()
        if not is_waiting:
            until(lambda: held[2].lost)
        with pytest.raises(LeaseLost, match="'l2'"):
            kv.watch("k").next(timeout=10 if is_waiting else 0)
        loss.join()
        with pytest.raises(LeaseLost, match="'l2'"):
            kv.get("k")
        with pytest.raises(LeaseLost, match="'l2'"):
            blocks.close()
        assert kv.get("k") is None


@both
@in_asyncio
async def test_the_lease_of_a_claim_counts_too(api, paxoskv_cluster, monkeypatch):
    async with using(api.connect(paxoskv_cluster.addresses, timeout=10)) as kv:
        await result(kv.put("jobs/1", 0))
        with pytest.raises(LeaseLost, match="jobs/1#lock"):  # noqa: PT012
            async with using(kv.with_timeout(30).claim("jobs/", ttl=60)):
                assert entered_blocks().are_valid()
                now = leases.now
                monkeypatch.setattr(leases, "now", lambda: now() + 100)
                await result(kv.put("late", 1))
        assert [*await result(kv.get_many(["late", "jobs/1"]))] == ["jobs/1"]


async def test_renewed_leases_count_as_valid_after_their_first_ttl(autojump_clock):
    async with expiring(1) as (_, kv), kv.lock("l", ttl=3):
        assert entered_blocks().are_valid()
        await trio.sleep(5)
        assert entered_blocks().are_valid()
