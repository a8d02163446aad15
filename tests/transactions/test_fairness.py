"""Nobody starves, and a transaction that cannot commit says why."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest
import trio

from paxoskv import LockTimeout, Put, Unavailable
from paxoskv.limits import MAX_TRANSACTION_KEYS
from paxoskv.values import encode_value
from tests.client.together import together
from tests.support.network import SITE, Member

from .clusters import STAGED, TRIP, VALIDATED, chosen, cluster, move, trips, vals, write

pytestmark = pytest.mark.no_lag

WIDE = [f"stock/{number:03}" for number in range(MAX_TRANSACTION_KEYS)]


async def test_a_transaction_may_read_a_busy_key_with_a_ttl():
    async def count():
        while True:
            await counter.add("hits", ttl=600)

    async with cluster() as scene, trio.open_nursery() as nursery:
        counter, kv = await scene.client(), await scene.client(timeout=60 * TRIP)
        nursery.start_soon(count)
        await trio.sleep(5 * TRIP)
        await kv.transact(["hits", "a", "b"], lambda seen: dict.fromkeys("ab", Put(len(seen))))
        with pytest.raises(LookupError):
            await kv.transact(["hits"], lambda seen: [][seen["hits"].val])
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_fenced", [True, False], ids=["fence", "listed lock"])
async def test_waiters_do_not_hold_up_the_writes_of_a_holder(is_fenced):
    async def wait(other, pause):
        await trio.sleep(pause)
        while True:
            with suppress(LockTimeout):
                async with other.lock("lock", wait=6 * TRIP):
                    raise AssertionError("two holders")

    async with cluster() as scene:
        kv, others = await scene.client(), await together(*[scene.client] * 4)
        async with kv.lock("lock") as held, trio.open_nursery() as nursery:
            for number, other in enumerate(others):
                nursery.start_soon(wait, other, 2 * number * TRIP)
            await trio.sleep(10 * TRIP)
            keys, fence = (["a", "b"], held) if is_fenced else (["lock", "a", "b"], None)
            writes = dict.fromkeys("ab", Put(1))
            took = [await trips(kv.transact(keys, lambda _: writes, fence=fence)) for _ in range(2)]
            nursery.cancel_scope.cancel()
    assert max(took) <= (5 if is_fenced else 80), took


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("shares", "most"),
    [([WIDE, WIDE], 40), ([WIDE[:32], WIDE[16:48], WIDE[32:48] + WIDE[:16]], 80)],
    ids=["equal", "ring"],
)
async def test_wide_transactions_take_turns(shares, most):
    async def count(kv, keys):
        def plan(seen):
            return {key: Put(seen[key].val + 1 if key in seen else 1) for key in keys}

        return max([await trips(kv.transact(keys, plan)) for _ in range(2)])

    async with cluster() as scene:
        took = await together(*[partial(count, await scene.client(), keys) for keys in shares])
        assert max(took) <= most
        counts = Counter(key for keys in shares * 2 for key in keys)
        assert vals(await scene.kv.get_many(WIDE)) == counts


@pytest.mark.heavy
async def test_a_dead_client_blocks_many_keys_no_longer_than_two():
    async def blocked(keys):
        dead = await scene.client(timeout=(VALIDATED + 0.5) * TRIP)
        await scene.cut_off(dead, VALIDATED, write(dead, dict.fromkeys(keys, "lost")))
        took = await trips(scene.kv.get_many(keys))
        return took

    async with cluster() as scene:
        for member in scene.members:
            member.delay = TRIP  # so that the members' own rounds count too
        two, many = await blocked(["x", "y"]), await blocked(WIDE)
    assert 20 < many <= two + 10  # the members' jobs begin at different moments


async def test_a_dead_client_on_a_slow_line_blocks_nobody_beyond_the_default_timeout():
    async with cluster() as scene, trio.open_nursery() as nursery:
        dead = await scene.client(trip=1.2, timeout=60)
        await dead.put("measures its line", 0)
        before = await scene.kv.get("a")
        nursery.start_soon(move, dead)
        await trio.sleep(STAGED * 1.2)
        for member in scene.members:
            member.isolate(dead, math.inf)
        after = await scene.kv.get("a")
        assert (after.val, after.ver) == (10, before.ver + 2)
        nursery.cancel_scope.cancel()


TOO_LARGE = "too large for this client's line"


@pytest.mark.parametrize(
    ("timeout", "outage"),
    [(3, math.inf), (7, math.inf), (7, 6.5)],
    ids=["being sent", "expired", "expired before an outage"],
)
async def test_a_transaction_that_is_too_large_for_its_line_says_so(monkeypatch, timeout, outage):
    async def fail():
        await trio.sleep(outage)
        for member in scene.members[:2]:
            member.stop()

    uplink = property(lambda _: 170_000 if SITE.get() else math.inf)  # the members' lines are fast
    async with cluster() as scene, trio.open_nursery() as nursery:
        monkeypatch.setattr(Member, "uplink", uplink, raising=False)
        kv = await scene.client(timeout=timeout, site="remote")
        nursery.start_soon(fail)
        with pytest.raises(Unavailable) as raised:  # the first attempt takes 5.7 s
            await write(kv, dict.fromkeys(WIDE[:16], bytes(60_000)))
        nursery.cancel_scope.cancel()
    is_blamed = TOO_LARGE in str(raised.value) and "960,048 bytes" in str(raised.value)
    assert is_blamed == (outage > timeout), raised.value


@pytest.mark.parametrize("step", [STAGED, VALIDATED])
@pytest.mark.parametrize("outage", ["stop", "freeze"])
async def test_an_outage_is_not_blamed_on_the_line(outage, step):
    async def fail():
        await trio.sleep((step - 0.25) * TRIP)
        for member in scene.members[:2]:
            getattr(member, outage)()

    async def call():
        with pytest.raises(Unavailable) as raised:
            await write(kv, dict.fromkeys("xy", bytes(100_000)))
        assert TOO_LARGE not in str(raised.value)

    async with cluster() as scene:
        kv = await scene.client(timeout=3)
        await together(call, fail)


async def test_contention_is_not_blamed_on_the_line():
    def plan(seen):
        for member in scene.members:  # a rival that takes no turn
            nursery.start_soon(member.host.learn, [chosen("a", seen["a"].ver + 1, encode_value(0))])
        return dict.fromkeys("ab", Put(1))

    async with cluster() as scene, trio.open_nursery() as nursery:
        kv = await scene.client(timeout=3)
        with pytest.raises(Unavailable) as raised:
            await kv.transact(["a", "b"], plan)
    assert TOO_LARGE not in str(raised.value)
