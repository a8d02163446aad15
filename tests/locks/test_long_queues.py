"""Neither a long queue for write turns nor a duel ends the wait for a lock, but an outage does."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from paxoskv import LockTimeout, Unavailable
from paxoskv.client.rounds.driver import Rounds
from paxoskv.limits import DEFAULT_TIMEOUT
from paxoskv.locks._lock import LockAgent
from paxoskv.wire.messages import PASS, TURN, Turn
from tests.client.steps import coordinator_of, warm
from tests.client.turns.distant import clients
from tests.support.network import network

TIMEOUT = 0.3

BLOCKS = {"lock": lambda kv: kv.lock("foo"), "semaphore": lambda kv: kv.semaphore("foo", 2)}


@asynccontextmanager
async def behind_a_long_turn(distance=0.001):
    """Yield a client that gets no turn for "foo" for two seconds, and the members."""
    async with network() as members, clients(members, [distance], timeout=TIMEOUT) as (kv,):
        await warm(kv.with_timeout(5))
        await coordinator_of(members, "foo").ask(Turn("foo", 2000))
        coordinator_of(members, "foo").frames.clear()
        kv._client.mark_contended("foo")
        yield kv, members


@pytest.mark.parametrize("timeout", [TIMEOUT, 0.2, 9])
async def test_a_waiter_keeps_its_place_across_timeouts(autojump_clock, timeout):
    async with behind_a_long_turn() as (kv, members), kv.with_timeout(timeout).lock("foo"):
        kinds = [each[0] for each in coordinator_of(members, "foo").requests]
        assert trio.current_time() > 2
        assert kinds.count(TURN) == 1
        assert kinds.count(PASS) <= 1


@pytest.mark.parametrize("moment", [0.01, 0.29, 0.31, 0.62, 1.0, 1.21])
@pytest.mark.parametrize("fault", ["freeze", "stop"])
@pytest.mark.parametrize("spares_the_coordinator", [False, True])
async def test_an_outage_ends_the_wait_within_two_timeouts(
    autojump_clock, fault, moment, spares_the_coordinator
):
    async def fail():
        await trio.sleep(moment)
        for member in members:
            if not (spares_the_coordinator and member is coordinator_of(members, "foo")):
                getattr(member, fault)()

    async with behind_a_long_turn() as (kv, members), trio.open_nursery() as nursery:
        nursery.start_soon(fail)
        began = trio.current_time()
        with pytest.raises(Unavailable):
            async with kv.lock("foo"):
                pass
        assert moment < trio.current_time() - began <= moment + 2 * TIMEOUT


@pytest.mark.parametrize("is_new", [False, True])
async def test_silent_members_are_an_outage_although_the_key_is_contended(autojump_clock, is_new):
    async with network() as members, clients(members, [0.01]) as (kv,):
        if not is_new:
            await warm(kv)
        await trio.sleep(1)  # the members have greeted
        kv._client.mark_contended("foo")
        for member in members:
            member.freeze()
        with pytest.raises(Unavailable):
            async with kv.lock("foo", wait=0):
                pass


async def test_a_waiter_whose_timeout_is_too_short_for_a_write_is_told(autojump_clock):
    async with behind_a_long_turn(distance=0.1) as (kv, _):
        with pytest.raises(Unavailable), trio.fail_after(1):
            async with kv.lock("foo"):
                pass


@pytest.mark.parametrize("timeout", [DEFAULT_TIMEOUT, 3])
@pytest.mark.parametrize(
    ("kind", "contended"), [("lock", "foo"), ("semaphore", "foo/0"), ("semaphore", "foo/1")]
)
async def test_a_waiter_that_pauses_in_a_duel_until_the_timeout_sees_no_outage(
    autojump_clock, monkeypatch, kind, contended, timeout
):
    """It sends nothing during its backoff. A semaphore's waiter already duels in its first read."""
    perform = Rounds.perform

    async def lose_the_first_duel(self, call):
        if call.key != contended or trio.current_time() >= began + DEFAULT_TIMEOUT:
            return await perform(self, call)
        for _ in range(10):
            kv._client.mark_contended(contended)
            await trio.sleep(DEFAULT_TIMEOUT / 10 + 0.001)
        raise Unavailable("other proposers kept overtaking it")

    async with network() as members, clients(members, [0.1], timeout=DEFAULT_TIMEOUT) as (kv,):
        await warm(kv)
        monkeypatch.setattr(Rounds, "perform", lose_the_first_duel)
        began = trio.current_time()
        async with BLOCKS[kind](kv.with_timeout(timeout)):
            assert trio.current_time() > began + DEFAULT_TIMEOUT


@pytest.mark.parametrize("kind", BLOCKS)
async def test_a_waiter_that_has_turns_but_gets_no_version_decided_is_told(
    autojump_clock, monkeypatch, kind
):
    async def undecided(self, call):
        kv._client.mark_contended(call.key)
        await trio.sleep(0.01)
        raise Unavailable("other proposers kept overtaking it")

    async with behind_a_long_turn() as (kv, _):
        monkeypatch.setattr(Rounds, "perform", undecided)
        with pytest.raises(Unavailable, match="overtaking"), trio.fail_after(3):
            async with BLOCKS[kind](kv):
                pass


@pytest.mark.parametrize("contended", ["s/0", "s/1"])
async def test_a_poller_that_has_lost_its_time_at_any_permit_sees_no_outage(
    autojump_clock, monkeypatch, contended
):
    async def keep_losing(self, waiters):
        while True:
            await kv.get(contended)
            kv._client.mark_contended(contended)

    async with network() as members, clients(members, [0.01]) as (kv,):
        monkeypatch.setattr(LockAgent, "_write", keep_losing)
        with pytest.raises(LockTimeout):
            async with kv.semaphore("s", 2, wait=0):
                pass


async def test_the_timeout_still_limits_the_entry_of_keep(autojump_clock):
    async with behind_a_long_turn() as (kv, _):
        with pytest.raises(Unavailable, match="its turn"):
            async with kv.keep("foo", 1, ttl=10):
                pass
