"""The recipe for an append-only log, with lost connections and crashes."""

from __future__ import annotations

import re
from contextlib import nullcontext
from itertools import count
from random import Random

import pytest
import trio

import paxoskv
from paxoskv import KV, Compacted, LeaseLost, open_kv, sync
from tests.client.steps import addresses
from tests.support.expiring import expiring
from tests.support.network import ROUND_TRIP, network
from tests.support.recipes import RECIPES_PAGE, recipe

EVENTS = 5


@pytest.mark.parametrize("seed", range(3))
async def test_each_event_is_logged_once_without_a_gap(autojump_clock, monkeypatch, seed):
    """This must hold even if the lock excludes nobody."""
    monkeypatch.setattr(KV, "lock", lambda *_: nullcontext())
    rng, log_event, positions, crashes = Random(seed), recipe("log_event"), {}, []

    async def write(me):
        position = 0
        for event in range(EVENTS):
            while f"{me}{event}" not in positions:  # each pass is a new process
                async with open_kv(addresses(members), timeout=5 * ROUND_TRIP) as kv:
                    with trio.move_on_after(rng.uniform(0, 40) * ROUND_TRIP) as life:
                        position = await log_event(kv, "log", f"{me}{event}", event, position)
                        positions[f"{me}{event}"] = position
                    crashes.append(life.cancelled_caught)

    async def cut():
        while True:
            await trio.sleep(rng.uniform(0, 20) * ROUND_TRIP)
            for member in rng.sample(members, rng.randint(1, 3)):
                member.cut()

    async with network() as members, trio.open_nursery() as faults:
        faults.start_soon(cut)
        async with trio.open_nursery() as writers:
            for me in "abc":
                writers.start_soon(write, me)
        faults.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            async with open_kv(addresses(members)) as kv:
                logged = [(entry.key, entry.val[0]) async for entry in kv.scan("log/")]
    assert any(crashes)
    assert sorted(positions.values()) == [*range(3 * EVENTS)]
    assert logged == sorted((f"log/{at:012}", event_id) for event_id, at in positions.items())


@pytest.mark.heavy
async def test_a_writer_that_is_cut_off_after_its_write_holds_up_others_for_one_ttl(
    autojump_clock, monkeypatch
):
    async def create_and_hang(*args):
        monkeypatch.undo()
        await KV.create(*args)
        for member in members:
            member.set_distance(lost, 1000)
        nursery.start_soon(take_over)
        await trio.sleep_forever()

    async def take_over():
        with trio.fail_after(12):
            assert await log_event(kv, "log", "second", None) == 1
        for member in members:
            member.set_distance(lost, 0)
            member.cut()

    log_event = recipe("log_event")
    monkeypatch.setattr(KV, "create", create_and_hang)
    async with expiring() as (members, kv), open_kv(addresses(members)) as lost:
        async with trio.open_nursery() as nursery:
            assert await log_event(lost, "log", "first", None) == 0
        assert [entry.val[0] async for entry in kv.scan("log/")] == ["first", "second"]


@pytest.mark.heavy
async def test_a_near_writer_does_not_outrun_a_distant_one(autojump_clock):
    async def write():
        position = 0
        for number in count():
            position = await log_event(near, "log", number, None, position)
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


async def test_an_event_takes_five_round_trips_and_old_events_take_few(autojump_clock):
    log_event = recipe("log_event")
    async with expiring() as (members, kv):
        for position in range(50):
            await kv.create(f"log/{position:012}", [position, None])
        async with open_kv(addresses(members)) as restarted:
            with trio.fail_after(20 * ROUND_TRIP):
                assert await log_event(restarted, "log", "new", None) == 50
            with trio.fail_after(5.5 * ROUND_TRIP):
                assert await log_event(restarted, "log", "next", None, 50) == 51


async def test_a_scan_that_misses_an_event_does_not_double_it(autojump_clock, monkeypatch):
    def miss_the_first(self, prefix, after):
        monkeypatch.undo()
        return self.scan(prefix, after=f"log/{0:012}")

    log_event = recipe("log_event")
    async with expiring() as (_, kv):
        for event_id in "ab":
            await log_event(kv, "log", event_id, None)
        monkeypatch.setattr(KV, "scan", miss_the_first)
        assert await log_event(kv, "log", "a", None) == 0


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
