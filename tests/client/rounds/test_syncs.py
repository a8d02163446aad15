"""How many fsyncs calls cost, and wait for. The clock is a mock, on which only fsyncs are slow."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from paxoskv import Unavailable, open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv.client.rounds._commits import COMMIT_DELAY
from paxoskv.client.turns.state import TURN_ROUND_TRIPS
from paxoskv.paxos.messages import FAST, Accept, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from paxoskv.wire.messages import TURN
from tests.client.steps import addresses, trips, warm
from tests.member.acceptor.serving import SlowDisk
from tests.member.storage.disks import PAGE
from tests.support.network import ROUND_TRIP, STRANGER, in_memory


@pytest.fixture
def disks(monkeypatch):
    """Return a block that runs three members, whose fsyncs take so many round trips."""

    @asynccontextmanager
    async def run(*fsyncs):
        async def sync(function):
            if seconds := times[function.__self__] * ROUND_TRIP:
                await trio.sleep(seconds)
            function()

        monkeypatch.setattr("paxoskv.member.storage.journal.MAX_RECORD_BYTES", 15 * PAGE)
        monkeypatch.setattr("paxoskv.member.acceptor._group_commit.run_in_thread", sync)
        monkeypatch.setattr("paxoskv.member.acceptor._group_commit.QUICK_FLUSH", 0)
        async with in_memory() as network:
            identities = new_cluster([Address(f"member{number}", 1) for number in range(3)])
            members = [network.run(each, storage=SlowDisk()) for each in identities]
            journals = [each.host._state.group_commit._journal for each in members]
            times = dict(zip(journals, fsyncs, strict=True))
            async with open_kv(addresses(members)) as kv:
                await warm(kv)
                yield members, kv

    return run


async def read_often(kv):
    for _ in range(40):
        await kv.get("settings")


async def test_a_get_and_a_set_take_one_fsync_and_watchers_still_see_the_write(
    autojump_clock, disks
):
    async with disks(0, 0, 0) as (members, kv):
        await kv.set("foo", 0, 0)
        before = [each.storage.syncs for each in members]
        for _ in range(20):
            seen = await kv.get("foo")
            await kv.set("foo", seen.ver + 1, seen.val + 1)
        assert [each.storage.syncs for each in members] == [each + 20 for each in before]
        await kv.get("foo")
        await trio.sleep(COMMIT_DELAY + ROUND_TRIP)
        assert all(each.host.known("foo") == 20 for each in members)


async def test_a_get_waits_for_no_fsync_of_another_key(autojump_clock, disks):
    async with disks(10, 10, 10) as (members, kv), open_kv(addresses(members)) as other:
        await warm(other)
        await other.put("settings", 0)
        assert await trips(other.get, "uncached") == 1, "it has carried a commit notice"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other.put, "settings/other", 0)
            await trio.sleep(2 * ROUND_TRIP)
            assert [await trips(kv.get, key) for key in ("settings", "settings", "new")] == [1] * 3


async def test_a_free_lock_waits_for_one_fsync(autojump_clock, disks):
    async with disks(10, 10, 10) as (_, kv):
        for name in "abc":
            lock = kv.lock(name)
            assert await trips(lock.__aenter__) == 1 + 11
            await lock.__aexit__(None, None, None)


@pytest.mark.no_lag
async def test_quick_reads_do_not_shorten_the_grace_period_of_a_write(autojump_clock, disks):
    async with disks(10, 10, 20) as (_, kv):
        for ver in range(3):
            await read_often(kv)
            assert await trips(kv.set, "foo", ver, 0) == 21, "it has left the fast path"


@pytest.mark.no_lag
async def test_quick_reads_do_not_shorten_a_turn(autojump_clock, disks):
    async with disks(30, 30, 30) as (members, kv):
        await kv.put("counter", 0)
        await read_often(kv)
        kv._client.mark_contended("counter")
        await kv.add("counter")
        asked = {each[2] for member in members for each in member.requests if each[0] == TURN}
        assert min(asked) >= TURN_ROUND_TRIPS * 30


@pytest.mark.no_lag
@pytest.mark.parametrize(("slow_writes", "most_trips"), [(2, 20), (20, 200)])
async def test_a_get_that_finishes_a_version_does_not_wait_out_an_old_stall(
    autojump_clock, disks, slow_writes, most_trips
):
    """Many slow writes look like slow disks. The get then pauses, but within its timeout."""
    async with disks(0, 0, 0) as (members, kv):
        for ver, delay in enumerate([ROUND_TRIP] + [1.5] * slow_writes):
            for member in members:
                member.delay = delay
            await kv.set("foo", ver, 0)
        await trio.sleep(2)
        for member in members:
            member.delay = ROUND_TRIP
        await read_often(kv)
        orphan = Proposal(ProposalId(STRANGER, 1), encode_value(1))
        await members[0].ask(Accept(Instance("status", 0), FAST, orphan))
        members[2].stop()
        assert await trips(kv.with_timeout(0.5).get, "status") < most_trips


async def test_the_probe_of_a_gateway_notices_disks_that_hang(autojump_clock, disks):
    """A get does not, so readiness must not rest on one."""
    async with disks(1e6, 1e6, 1e6) as (members, kv), open_kv(addresses(members)) as other:
        with pytest.raises(Unavailable):
            await other.set("foo", 0, 0)
        assert await kv.get("settings") is None
        with pytest.raises(Unavailable):
            await kv.token_base()
