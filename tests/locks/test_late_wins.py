"""An acquisition that learns late of its win begins its block only if it still has the key."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from paxoskv import leases, open_kv
from tests.client.steps import addresses, warm
from tests.support.network import network
from tests.support.winners import DROPPED, ONE_WAY, overtake

pytestmark = pytest.mark.no_lag

TTL = 30


@pytest.fixture(autouse=True)
def _one_clock(monkeypatch):
    monkeypatch.setattr(leases, "now", trio.current_time)


@asynccontextmanager
async def world():
    """Yield the members and two clients. Version 1 of "key" is a tombstone."""
    async with (
        network() as members,
        open_kv(addresses(members)) as kv,
        open_kv(addresses(members)) as other,
    ):
        await warm(other)
        await warm(kv)
        await kv.put("key", 0)
        await kv.delete("key")
        yield members, kv, other


async def rewrite(other, times=DROPPED):
    """Write the key's value again and again with its lease, as waiters do that come and go."""
    for _ in range(times):
        await other._client.append("put", "key", lambda latest: latest[3])


def blocks(kv):
    return {"lock": lambda: kv.lock("key", ttl=TTL), "keep": lambda: kv.keep("key", 1, ttl=TTL)}


@pytest.mark.parametrize("kind", ["lock", "keep"])
async def test_the_lease_counts_from_before_the_winning_write(autojump_clock, kind):
    async def enter():
        began = trio.current_time()
        async with blocks(kv)[kind]() as held:
            assert trio.current_time() > began + ONE_WAY
            assert held.token == kv._client.cluster.token_base + 2
            assert held.until == pytest.approx(began + leases.RELIABLE * TTL, abs=0.01)

    async with world() as (members, kv, other):
        await overtake(members, kv, enter, lambda: rewrite(other))


@pytest.mark.parametrize("versions", [0, DROPPED], ids=["kept", "dropped"])
async def test_a_lock_that_was_deleted_by_force_meanwhile_is_not_entered(autojump_clock, versions):
    order = []

    async def enter():
        async with kv.lock("key", ttl=TTL) as held:
            order.append(("late", held.token))

    async def hold(task_status):
        async with other.lock("key", ttl=TTL) as held:
            task_status.started()
            await trio.sleep(3)
            order.append(("rival", held.token))

    async def rival():
        await rewrite(other, versions)
        await other.delete("key")
        await nursery.start(hold)

    async with world() as (members, kv, other), trio.open_nursery() as nursery:
        await overtake(members, kv, enter, rival)
    assert [who for who, _ in order] == ["rival", "late"]
    assert order[0][1] < order[1][1]


async def test_a_kept_value_that_was_replaced_meanwhile_is_written_again(autojump_clock):
    async def enter():
        async with kv.keep("key", "mine", ttl=TTL):
            assert (await other.get("key")).val == "mine"

    async def rival():
        for number in range(DROPPED):
            await other.put("key", number)

    async with world() as (members, kv, other):
        await overtake(members, kv, enter, rival)
