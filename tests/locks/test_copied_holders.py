"""Of the copies of a holder's process, one renews the lease. The others yield, and nobody else."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, LeaseLost
from paxoskv.leases import bare, leased
from paxoskv.locks import Block
from paxoskv.paxos.operation import VALUE
from tests.support.expiring import expiring
from tests.support.network import ROUND_TRIP

from .steps import clients, hold

TTL = 9
KINDS = pytest.mark.parametrize("key", ["foo", "foo/0"], ids=["lock", "permit"])


def block(kv: KV, key: str) -> Block:
    return kv.lock("foo", ttl=TTL) if key == "foo" else kv.semaphore("foo", 1, ttl=TTL)


async def renew_as_a_copy(kv: KV, key: str) -> int:
    """Write what another copy of the holder would: the same queue, with a new lease."""
    await kv._client.append("update", key, lambda latest: leased(bare(latest[VALUE]), TTL))
    return (await kv.get(key)).ver


@KINDS
async def test_a_holder_yields_to_a_copy_at_its_next_renewal(
    autojump_clock: MockClock, key: str
) -> None:
    async with expiring() as (members, kv), clients(members, 1) as (copy,):
        began = trio.current_time()
        with pytest.raises(LeaseLost):  # noqa: PT012
            async with block(kv, key):
                ver = await renew_as_a_copy(copy, key)
                await trio.sleep(TTL)
        assert trio.current_time() - began < TTL / 2
        await trio.sleep(1)
        assert (await copy.get(key)).ver == ver, "it has neither renewed nor released the lock"


@KINDS
async def test_a_holder_that_leaves_does_not_release_what_a_copy_has_renewed(
    autojump_clock: MockClock, key: str
) -> None:
    async with expiring() as (members, kv), clients(members, 1) as (copy,):
        with suppress(LeaseLost):
            async with block(kv, key):
                ver = await renew_as_a_copy(copy, key)
        await trio.sleep(1)
        assert (await copy.get(key)).ver == ver


@KINDS
@pytest.mark.parametrize("was_handed_off", [False, True])
@pytest.mark.parametrize("lost", ["requests", "replies"])
async def test_a_holder_takes_no_lease_of_its_own_for_that_of_a_copy(
    autojump_clock: MockClock, key: str, was_handed_off: bool, lost: str
) -> None:
    """A renewal times out, and may have taken effect. A waiter continues the lease as it joins."""
    async with (
        expiring(timeout=1) as (members, kv),
        clients(members, 1) as (other,),
        trio.open_nursery() as nursery,
    ):
        if was_handed_off:
            nursery.start_soon(hold, block(other, key), 1)
            await trio.sleep(0.5)
        async with block(kv, key):
            await trio.sleep(2)
            for member in members:
                member.cut_off, member.delay = lost == "requests", 100
            await trio.sleep(3)
            for member in members:
                member.cut_off, member.delay = False, ROUND_TRIP
                member.cut()
            nursery.start_soon(hold, block(other, key))
            await trio.sleep(TTL)
        with trio.fail_after(1):
            await hold(block(kv, key))
