"""``set(..., exclusive=True)``: it succeeds for one call only, and its errors do not mislead."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest
import trio
from trio.testing import MockClock

from paxoskv import Compacted, Entry, Unavailable, VersionTaken, open_kv

from .network import network


async def test_an_equal_value_of_another_call_is_taken(autojump_clock: MockClock) -> None:
    async with (
        network() as members,
        open_kv([members[0].address]) as one,
        open_kv([members[0].address]) as two,
    ):
        assert await one.set("foo", 0, 1, exclusive=True) == Entry("foo", 0, 1)
        for kv in (one, two):
            with pytest.raises(VersionTaken) as caught:
                await kv.set("foo", 0, 1, exclusive=True)
            assert caught.value.entry == await kv.set("foo", 0, 1) == Entry("foo", 0, 1)


@pytest.mark.parametrize("away", [False, True])
async def test_a_version_that_was_dropped_before_is_compacted(
    autojump_clock: MockClock, away: bool
) -> None:
    async with network(keep=1) as members, open_kv([members[0].address]) as kv:
        for value in range(3):
            await kv.put("foo", value)
        await trio.sleep(1)
        if away:
            members[2].stop()
        with pytest.raises(Compacted) as caught:
            await kv.set("foo", 0, "late", exclusive=True)
        assert caught.value.latest == Entry("foo", 2, 2)


async def test_a_version_that_was_dropped_after_it_won_is_of_unknown_outcome(
    autojump_clock: MockClock,
) -> None:
    async with network(1, keep=1) as (member,), open_kv([member.address]) as kv:

        async def overtake() -> None:
            while member.host.acceptor.keys.get("foo").top < 0:  # noqa: ASYNC110
                await trio.sleep(0.1)
            member.delay = 0.001
            async with open_kv([member.address]) as other:
                assert (await other.get("foo")).val == "mine"
                for value in ("later", "latest"):
                    await other.put("foo", value)
            member.cut()  # the answer to the Accept is lost, and it is sent again

        await kv.get("foo")
        member.delay = 1.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(overtake)
            with pytest.raises(Unavailable, match="dropped") as caught:
                await kv.set("foo", 0, "mine", exclusive=True)
        assert caught.value.maybe == Entry("foo", 0, "mine")


@pytest.mark.parametrize("seed", range(3))
async def test_a_retry_loop_counts_each_success_once(autojump_clock: MockClock, seed: int) -> None:
    rng = Random(seed)
    succeeded = unknown = 0

    async def count(address: str) -> None:
        nonlocal succeeded, unknown
        async with open_kv([address], rng=Random(rng.random())) as kv:
            for _ in range(15):
                seen = await kv.get("count")
                try:
                    with suppress(VersionTaken, Compacted):
                        await kv.set("count", seen.ver + 1, seen.val + 1, exclusive=True)
                        succeeded += 1
                except Unavailable as error:
                    unknown += error.maybe is not None

    async with network(keep=1) as members, open_kv([members[0].address]) as kv:
        await kv.put("count", 0)
        for member in members:
            member.delay = rng.uniform(0.001, 0.005)
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(count, members[0].address)
        assert 0 < succeeded <= (await kv.get("count")).val <= succeeded + unknown


async def test_exclusive_is_true_or_false(autojump_clock: MockClock) -> None:
    async with network(1) as (member,), open_kv([member.address]) as kv:
        with pytest.raises(TypeError, match="exclusive is True or False"):
            await kv.set("foo", 0, 1, exclusive="no")
