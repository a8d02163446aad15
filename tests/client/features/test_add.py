"""`add` counts each call once, and the concurrent calls of one client share a version."""

from __future__ import annotations

import math
import pickle
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, Entry, TooLarge, Unavailable, open_kv
from paxoskv._base.tasks import map_concurrently
from tests.support.expiring import expiring
from tests.support.network import ROUND_TRIP
from tests.tiers import sample


async def failure(kv: KV, key: str) -> Unavailable:
    with pytest.raises(Unavailable, match=f"^add '{key}': not done within") as raised:
        await kv.add(key)
    return raised.value


async def test_a_counter_starts_at_zero_and_keeps_its_expiry(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        assert [await kv.add("n", each) for each in (0, 2**70, -(2**70) - 1)] == [0, 2**70, -1]
        await kv.put("n", 5, ttl=10)
        await trio.sleep(8)
        assert await kv.add("n") == 6
        await trio.sleep(5)
        assert await kv.add("n") == 1


async def test_only_a_counter_without_a_ttl_gets_one(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        await kv.add("n")
        assert (await kv.add("n", ttl=10), (await kv.get("n")).ttl) == (2, 10)
        await kv.delete("n")
        for key in "n", "n", "missing":  # the first is deleted, and the second has expired
            assert await kv.add(key, ttl=10) == 1
            await trio.sleep(8)
            assert (await kv.add(key, ttl=60), (await kv.get(key)).ttl) == (2, 10)
            await trio.sleep(4)
        with pytest.raises(ValueError, match="ttl"):
            await kv.add("n", ttl=0)


async def test_in_a_batch_the_first_call_with_a_ttl_gives_it(autojump_clock) -> None:
    async def race(key: str) -> None:
        totals = await map_concurrently(lambda ttl: kv.add(key, ttl=ttl), ttls)
        _, first = min((total, ttl) for total, ttl in zip(totals, ttls, strict=True) if ttl)
        assert await kv.get(key) == Entry(key, 0, 3, ttl=first)

    async with expiring() as (_, kv):
        for ttls in (None, 10, None), (None, None, 10), (10, None, 20):
            await race(str(ttls))


@pytest.mark.heavy
@pytest.mark.parametrize("clients", sample([1, 2], [2]))
async def test_a_counter_expires_although_it_is_never_idle(autojump_clock, clients) -> None:
    async def count(client: KV) -> None:
        while totals.count(1) < 2:
            totals.append(await client.add("n", ttl=1))

    totals: list[int] = []
    async with expiring() as (members, kv), open_kv([members[0].address]) as other:
        with trio.fail_after(2.5):
            await map_concurrently(count, [kv, other][:clients] * 2)


async def test_the_callers_of_a_client_and_its_views_share_one_version(
    autojump_clock: MockClock,
) -> None:
    async def add(number: int) -> int:
        return await (kv.namespaced("a/").add("n") if number % 2 else kv.add("a/n"))

    async with expiring() as (_, kv):
        assert sorted(await map_concurrently(add, range(64))) == [*range(1, 65)]
        assert await kv.get("a/n") == Entry("a/n", 0, 64)


async def test_each_caller_of_each_client_gets_its_own_total(autojump_clock: MockClock) -> None:
    async def count(client: KV) -> None:
        totals.extend([await client.add("n") for _ in range(5)])

    totals: list[int] = []
    async with expiring() as (members, kv), open_kv([members[0].address]) as other:
        await map_concurrently(count, [kv, other] * 20)
        assert (await kv.get("n")).ver < 20
    assert sorted(totals) == [*range(1, 201)]


async def test_a_call_that_begins_during_a_write_counts_too(autojump_clock: MockClock) -> None:
    async def add(number: int) -> int:
        await trio.sleep(number * ROUND_TRIP / 3)
        return await kv.add("n")

    async with expiring() as (_, kv):
        await kv.put("n", 0)
        assert await map_concurrently(add, range(6)) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("wrong", ["1", 1.0, True, None])
async def test_only_integers_are_added(autojump_clock: MockClock, wrong: Any) -> None:
    async with expiring() as (_, whole):
        kv = whole.namespaced("a/")
        with pytest.raises(TypeError, match="an amount is an int"):
            await kv.add("n", wrong)
        written = await kv.put("n", wrong)
        with pytest.raises(TypeError, match=r"^add 'n': the key holds a \w+, not an int"):
            await kv.add("n")
        with pytest.raises(TooLarge):
            await kv.add("n", 1 << 9_000_000)
        assert await kv.get("n") == written


async def test_a_cancelled_caller_neither_fails_the_others_nor_is_sent_later(
    autojump_clock: MockClock,
) -> None:
    async def give_up() -> None:
        with trio.move_on_after(ROUND_TRIP / 2):
            await kv.add("n", 100)

    async with expiring(timeout=math.inf) as (members, kv):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_up)
            await trio.sleep(ROUND_TRIP / 4)
            assert await kv.add("n") == 1
        for each in members:
            each.stop()
        await trio.sleep(1)
        await give_up()
        for each in members:
            each.start()
        await trio.sleep(5)
        assert await kv.add("n") == 2


async def test_a_batch_has_the_deadline_of_its_oldest_caller(autojump_clock: MockClock) -> None:
    async def failed_at(begin: float) -> float:
        await trio.sleep_until(begin)
        await failure(kv, "n")
        return trio.current_time()

    async with expiring(timeout=5) as (members, kv):
        await kv.add("n")
        for each in members:
            each.stop()
        assert await map_concurrently(failed_at, [1, 2, 4]) == pytest.approx([6, 7, 7], abs=0.1)


@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_each_caller_can_settle_an_unknown_outcome(
    autojump_clock: MockClock, is_overtaken: bool
) -> None:
    async with expiring() as (members, kv), open_kv([members[1].address]) as other:
        await kv.add("a/n")
        calls = [(kv, "a/n"), (kv.namespaced("a/"), "n"), (kv.namespaced("a/").namespaced(""), "n")]
        for each in members[1:]:
            each.cut_off = True
        errors = await map_concurrently(lambda call: failure(*call), calls)
        members[0].stop()
        for each in members[1:]:
            each.cut()
            each.cut_off = False
        await trio.sleep(5)
        assert (await other.get("a/n")).val == 1, "the batch is not sent again"
        if is_overtaken:
            assert await other.add("a/n", 3) == 4
        assert sorted(error.maybe.val for error in errors) == [2, 3, 4]
        for (client, key), error in zip(calls, errors, strict=True):
            assert error.maybe == Entry(key, 1, error.maybe.val)
            assert pickle.loads(pickle.dumps(error)).maybe == error.maybe
            assert await client.settle(error) is not is_overtaken
            assert await other.settle(pickle.loads(pickle.dumps(error))) is not is_overtaken
        assert await kv.add("a/n") == 5


async def test_closing_the_client_ends_all_batches(autojump_clock: MockClock) -> None:
    async def add() -> None:
        with pytest.raises(trio.ClosedResourceError):
            await kv.add("n")

    async with expiring() as (members, _), trio.open_nursery() as nursery:
        for each in members:
            each.stop()
        async with open_kv([members[0].address], timeout=math.inf) as kv:
            for _ in range(3):
                await trio.sleep(1)
                nursery.start_soon(add)
