"""Catch-up fetches chosen versions from one member, and leaves the rest to look-ups."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from paxoskv import Unavailable, open_kv
from paxoskv.limits import KIB, MAX_PAGE_KEYS, MIB
from paxoskv.member.jobs._learner import CATCH_UP_BYTES, CATCH_UP_KEYS, CATCH_UP_SPEED, Learner
from paxoskv.member.jobs.background import Background
from paxoskv.paxos.messages import FAST, Accept, Commit, Drop, Instance, Proposal, ProposalId
from paxoskv.paxos.purging import Purge
from tests.client.admin.lettered import at, lettered_cluster
from tests.support.network import STRANGER


def commit(key, ver=0, size=1, serial=1):
    proposal = Proposal(ProposalId(STRANGER, serial), bytes(size))
    return Commit(Instance(key, ver), proposal.id, proposal)


def chosen(host, key):
    return [*host.acceptor.keys.get(key).chosen]


@asynccontextmanager
async def two_hosts():
    """Yield a source, a host that lags, and a function that fetches and counts the versions."""

    async def fetch(tops, delay=0.0):
        async def ask(request):
            await trio.sleep(delay)
            return await nodes["a"].host.ask([request], 0)

        learner = Learner(nodes["c"].host, kv._client)
        await learner.fetch(tops, ask)
        return learner.learned

    async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
        yield nodes["a"].host, nodes["c"].host, fetch


async def test_all_kept_versions_arrive_over_several_replies_at_a_limited_rate(autojump_clock):
    async with two_hosts() as (source, host, fetch):
        tops, began = {f"key {number}": 19 for number in range(20)}, trio.current_time()
        await source.learn([commit(key, ver, 3 * KIB) for key in tops for ver in range(20)])
        assert await fetch(tops) == 20 * 16
        assert all(chosen(host, key) == [*range(4, 20)] for key in tops)
        assert trio.current_time() - began >= 20 * 16 * 3 * KIB / CATCH_UP_SPEED


async def test_a_key_ends_below_a_version_for_which_the_member_has_only_a_vote(autojump_clock):
    async with two_hosts() as (source, host, fetch):
        await source.ask([Accept(Instance("a", 1), FAST, commit("a").proposal)], 0)
        await source.learn([commit("a", 0), commit("a", 2), commit("b")])
        await fetch({"a": 2, "b": 0})
        assert chosen(host, "a") == chosen(host, "b") == [0]


async def test_a_floor_is_learned_once_at_its_own_version_and_drops_nothing(autojump_clock):
    async with two_hosts() as (source, host, fetch):
        await host.learn([commit("a", 0)])
        await source.ask([commit("a", 5), commit("a", 6), Drop(Instance("a", 5))], 0)
        assert await fetch({"a": 6}) == 2
        assert chosen(host, "a") == [0, 5, 6]


@pytest.mark.parametrize("purged", [0, 1], ids=["at the source", "at the learner"])
async def test_r9_a_purged_key_does_not_come_back(autojump_clock, purged):
    async with two_hosts() as (source, host, fetch):
        await source.learn([commit("j/a")])
        await (source, host)[purged].learn([Purge("j/", "j0", 2**50, ())])
        await fetch({"j/a": 0})
        assert chosen(host, "j/a") == [2**50]


async def test_a_contradiction_does_not_stop_the_other_keys(autojump_clock, caplog):
    async def contradict():
        await trio.sleep(0.001)
        await host.learn([commit("a", serial=2)])

    async with two_hosts() as (source, host, fetch), trio.open_nursery() as nursery:
        await source.learn([commit("a"), commit("b")])
        nursery.start_soon(contradict)
        await fetch({"a": 0, "b": 0}, delay=0.01)
        assert chosen(host, "b") == [0]
        assert "cannot learn 'a'" in caplog.text


async def test_large_values_are_fetched_several_at_a_time(autojump_clock):
    async with two_hosts() as (source, _, fetch):
        tops, began = {f"key {number}": 0 for number in range(17)}, trio.current_time()
        await source.learn([commit(key, 0, MIB // 4) for key in tops])
        assert await fetch(tops, delay=1.0) == 17
        assert trio.current_time() - began < 4


async def test_r12_the_oldest_of_many_large_versions_are_skipped(autojump_clock):
    async with two_hosts() as (source, host, fetch):
        await source.learn([commit("a", ver, MIB - KIB) for ver in range(16)])
        await fetch({"a": 15})
        assert chosen(host, "a") == [0, 1, *range(16 - CATCH_UP_BYTES // MIB, 16)]


async def test_a_member_that_is_much_slower_than_a_quorum_is_asked_only_once(autojump_clock):
    async with two_hosts() as (source, _, fetch):
        tops = {f"key {number}": 0 for number in range(MAX_PAGE_KEYS + 1)}
        await source.learn([*map(commit, tops)])
        assert await fetch(tops, delay=1.0) == MAX_PAGE_KEYS


async def test_r13_a_member_in_a_later_epoch_ends_the_fetch(autojump_clock):
    async with two_hosts() as (source, _, fetch):
        await source.learn([commit("a")])
        source.enter(source.membership.epoch._replace(number=2))
        assert await fetch({"a": 0}) == 0


async def test_fetches_do_not_put_off_the_takeover_of_an_abandoned_change(autojump_clock):
    async with two_hosts() as (source, _, fetch):
        await source.learn([commit("a")])
        assert await fetch({"a": 0}) == 1
        assert source.copy_requests == 0


async def test_missed_keys_share_their_round_trips(autojump_clock):
    async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
        host, keys = nodes["c"].host, [f"key {number}" for number in range(4 * CATCH_UP_KEYS)]
        for letter in "ab":
            await nodes[letter].host.learn([*map(commit, keys)])
            nodes[letter].delay = 0.25
        await kv.get("connected")
        host.acceptor.missed |= dict.fromkeys(keys)
        with trio.fail_after(5 * 0.25):
            await Learner(host, kv._client).learn_missed()
        assert ([*map(host.known, keys)], host.acceptor.missed) == ([0] * len(keys), {})


async def test_a_member_awaits_slow_look_ups_and_advises_no_option(autojump_clock):
    async def look_up(host, client, _):
        await client.find("connected")
        for letter in "ab":
            nodes[letter].downlink = 80 * KIB
        await Learner(host, client).learn_keys(["large"])
        with pytest.raises(Unavailable, match=r"large transfers$"):
            await client.with_timeout(1).find("large")
        running.cancel()

    async with lettered_cluster() as nodes:
        for letter in "ab":
            await nodes[letter].host.learn([commit("large", 0, MIB // 2)])
        with trio.fail_after(10), trio.CancelScope() as running:
            await Background(nodes["c"].host, [look_up]).run()
        assert nodes["c"].host.known("large") == 0
