"""The recipe for an append-only log, with lost connections and crashes."""

from __future__ import annotations

import re
from itertools import count
from random import Random

import pytest
import trio

import paxoskv
from paxoskv import Compacted, LeaseLost, open_kv, sync
from tests.client.steps import addresses
from tests.support.expiring import expiring
from tests.support.network import ROUND_TRIP, network
from tests.support.recipes import RECIPES_PAGE, recipe

EVENTS = 5


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(3))
async def test_each_event_is_logged_once_without_a_gap(autojump_clock, seed):
    rng, log_event, positions, crashes = Random(seed), recipe("log_event"), {}, []

    async def write(me):
        for event in (f"{me}{number}" for number in range(EVENTS)):
            while event not in positions:  # each pass is a new process
                async with open_kv(addresses(members), timeout=40 * ROUND_TRIP) as kv:
                    with trio.move_on_after(rng.uniform(0, 40) * ROUND_TRIP) as life:
                        positions[event] = await log_event(kv, "log", event, event)
                    crashes.append(life.cancelled_caught)

    async def cut():
        while True:
            await trio.sleep(rng.uniform(0, 20) * ROUND_TRIP)
            for member in rng.sample(members, rng.randint(1, 3)):
                member.cut()

    async with expiring(settles=True) as (members, _), trio.open_nursery() as faults:
        faults.start_soon(cut)
        async with trio.open_nursery() as writers:
            for me in "abc":
                writers.start_soon(write, me)
        faults.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            async with open_kv(addresses(members)) as kv:
                logged = [(entry.key, entry.val) async for entry in kv.scan("log/")]
    assert any(crashes)
    assert sorted(positions.values()) == [*range(3 * EVENTS)]
    assert logged == sorted((f"log/{at:012}", event_id) for event_id, at in positions.items())


@pytest.mark.heavy
async def test_a_near_writer_does_not_outrun_a_distant_one(autojump_clock):
    async def write():
        for number in count():
            await log_event(near, "log", number, None)
            await trio.sleep(0.05)

    log_event = recipe("log_event")
    async with (
        expiring() as (members, near),
        open_kv(addresses(members)) as far,
        trio.open_nursery() as nursery,
    ):
        for member in members:
            member.set_distance(far, 0.04)
        nursery.start_soon(write)
        with trio.fail_after(5):
            await log_event(far, "log", "far", None)
        nursery.cancel_scope.cancel()


async def test_old_events_may_be_deleted(autojump_clock):
    log_event = recipe("log_event")
    async with expiring() as (_, kv):
        await log_event(kv, "log", "a", None)
        await kv.delete_prefix("log/")
        assert [await log_event(kv, "log", each, None) for each in "ba"] == [1, 0]


async def test_other_keys_with_the_name_of_the_log_do_not_disturb_it(autojump_clock):
    async with expiring() as (_, kv):
        for key in "log", f"log/{0:012}/note":
            await kv.put(key, 0)
        with trio.fail_after(1):
            positions = [await recipe("log_event")(kv, "log", each, None) for each in "abcb"]
    assert positions == [0, 1, 2, 1]


@pytest.mark.heavy
def test_a_thread_that_has_lost_its_own_lease_does_not_retry_for_ever(paxoskv_cluster):
    def job():
        with kv.lock("job", ttl=1) as held:
            other.delete("job")
            assert held.wait_lost(60)
            names["log_event"](kv, "log", "a", None)

    (code,) = re.findall(r"(?s)def log_event.*?(?=```)", RECIPES_PAGE)
    exec(re.sub("async |await ", "", code), names := {"paxoskv": paxoskv})
    with (
        sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv,
        sync.open_kv(paxoskv_cluster.addresses, timeout=60) as other,
        pytest.raises(LeaseLost, match="'job'"),
    ):
        job()


async def test_the_versions_of_one_key_are_no_log_and_the_error_says_why(autojump_clock):
    async with network() as members, open_kv(addresses(members)) as kv:
        for ver in range(20):
            await kv.set("ledger", ver, "event")
        await trio.sleep(0.1)
        with pytest.raises(Compacted, match="--keep"):
            await kv.get("ledger", 0)
