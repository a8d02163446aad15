"""Copies, compactions and purges over long and thin links."""

from __future__ import annotations

import pytest
import trio

from paxoskv import open_kv
from paxoskv.client.admin._copier import Copier
from paxoskv.limits import KIB, MAX_PAGE_BYTES
from paxoskv.member.jobs.abandoned import ABANDONED_AFTER
from paxoskv.paxos.messages import FAST, PURGES, Accept, Instance
from paxoskv.paxos.requests import FETCH_RUNS, RUNS, SURVEY
from tests.support.waiting import eventually

from .lettered import at, lettered_cluster
from .runs import contents, learn, proposal, sent

FAR = 0.25
PAGES = 20


@pytest.fixture
def _small_pages(monkeypatch):
    """Let each value fill a page."""
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_PAGE_BYTES", KIB)


async def time_to_add(pages, *, far, is_busy):
    async def write():
        async with open_kv(at("abc")) as kv:
            while True:
                await kv.put("busy", 1)
                await trio.sleep(0.5)

    async with lettered_cluster() as nodes, trio.open_nursery() as nursery:
        nodes.join("d")
        for number in range(pages):
            await learn(nodes, "abc", f"key {number:02}", [0], KIB)
        for letter in far:
            nodes[letter].delay = FAR
        if is_busy:
            nursery.start_soon(write)
        began = trio.current_time()
        await nodes.change("abc", "abcd")
        nursery.cancel_scope.cancel()
    return trio.current_time() - began


@pytest.mark.heavy
@pytest.mark.usefixtures("_small_pages")
@pytest.mark.parametrize(("far", "is_busy"), [("bcd", False), ("bcd", True), ("bc", False)])
async def test_a_page_waits_only_for_its_source_and_its_learner(autojump_clock, far, is_busy):
    few, many = [await time_to_add(n, far=far, is_busy=is_busy) for n in (1, 1 + PAGES)]
    assert (many - few) / FAR < (1.25 if "d" in far else 0.1) * PAGES


@pytest.mark.usefixtures("_small_pages")
async def test_r13_logs_are_read_and_heartbeats_sent_while_pages_are_copied(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("paxoskv.member.acceptor._vote_log.FEED_TIME", 2.0)
    async with lettered_cluster() as nodes:
        nodes.join("d")
        nodes["d"].delay = FAR
        for number in range(PAGES):
            await learn(nodes, "abc", f"key {number:02}", [0], KIB)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.change, "abc", "d")
            await eventually(lambda: len(sent(nodes["d"], RUNS)) > 2, 0.1)
            for letter in "abc":
                await nodes[letter].ask(Accept(Instance("key 00", 1), FAST, proposal(1)))
            for _ in range(2):
                before = [each.host.copy_requests for each in nodes.values()]
                await trio.sleep(1.5)
                nodes["b"].host._state.handlers.sweep()
                after = [each.host.copy_requests for each in nodes.values()]
                assert all(map(int.__lt__, before, after))
        assert contents(nodes["d"])["key 00"] == (0, {0: proposal(0, KIB), 1: proposal(1)})
        tails = [each for each in sent(nodes["b"], SURVEY) if each[1:3] == [PURGES, 0]]
        assert len(tails) == 1, "an abandoned log has restarted the full pass"


@pytest.mark.heavy
@pytest.mark.parametrize("log_size", [16, 100_000], ids=["overflowing", "endless"])
async def test_r13_a_change_ends_although_the_logs_grow_faster_than_they_are_read(
    autojump_clock, monkeypatch, log_size
):
    monkeypatch.setattr("paxoskv.member.acceptor._vote_log.MAX_VOTE_LOG", log_size)
    for module in "member.acceptor._vote_log", "client.admin.vote_logs":
        monkeypatch.setattr(f"paxoskv.{module}.MAX_VOTE_LOG_PAGE", 2)
    written = []

    async def write(kv, name):
        while nodes.epoch("a") < 2:
            written.append((await kv.set(f"{name} {len(written)}", 0, "value")).key)

    async def expect_heartbeats():
        while (epoch := nodes.epoch("a")) < 2:
            before = nodes["a"].host.copy_requests
            await trio.sleep(ABANDONED_AFTER)
            if epoch == nodes.epoch("a") == 1:
                assert nodes["a"].host.copy_requests > before, "the change looks abandoned"

    async with lettered_cluster() as nodes:
        for member in nodes.values():
            member.delay = FAR
        with trio.fail_after(120):
            async with open_kv(at("abc")) as kv, trio.open_nursery() as nursery:
                for name in range(4):
                    nursery.start_soon(write, kv, name)
                nursery.start_soon(expect_heartbeats)
                await nodes.change("abc", "d")
        nodes.stop("abc")
        async with open_kv(at("d")) as kv:
            assert [entry.key async for entry in kv.scan("")] == sorted(written)


async def test_r13_logs_that_overflow_after_the_precopy_lose_no_vote(autojump_clock, monkeypatch):
    monkeypatch.setattr("paxoskv.member.acceptor._vote_log.MAX_VOTE_LOG", 2)
    precopy, keys = Copier.precopy, ["x", "y", "z"]

    async def precopy_and_vote(copier):
        await precopy(copier)
        for key in keys:
            for letter in "abc":
                await nodes[letter].ask(Accept(Instance(key, 0), FAST, proposal(0)))

    monkeypatch.setattr(Copier, "precopy", precopy_and_vote)
    async with lettered_cluster() as nodes:
        await nodes.change("abc", "d")
        assert contents(nodes["d"]).keys() >= {*keys}


async def test_a_few_new_keys_do_not_make_a_later_member_the_source(autojump_clock):
    async with lettered_cluster() as nodes:
        for number in range(4):
            await learn(nodes, "abc" if number else "bc", f"key {number}", [0])
        await nodes.change("abc", "d")
        assert [letter for letter in "abc" if sent(nodes[letter], FETCH_RUNS)] == ["a"]
        assert contents(nodes["d"]) == contents(nodes["b"])


@pytest.mark.parametrize("direction", ["uplink", "downlink"])
async def test_a_copy_outlasts_the_timeout_while_values_advance(autojump_clock, direction):
    async with lettered_cluster("a") as nodes:
        nodes.join("d")
        await learn(nodes, "a", "chosen", [0], MAX_PAGE_BYTES)
        await nodes["a"].ask(Accept(Instance("voted", 0), FAST, proposal(0, MAX_PAGE_BYTES)))
        for member in nodes.values():
            setattr(member, direction, 80 * KIB)
        async with open_kv(at("a"), timeout=1.5) as kv:
            await kv.change_members(add=at("d"))
        assert [*contents(nodes["d"])][-2:] == ["chosen", "voted"]


async def test_a_compaction_and_a_purge_outlast_the_timeout_too(autojump_clock):
    async with lettered_cluster() as nodes, open_kv(at("abc"), timeout=1.5) as kv:
        await learn(nodes, "abc", "jobs/large", [0], MAX_PAGE_BYTES)
        for letter in "abc":
            await nodes[letter].ask(Accept(Instance("jobs/voted", 0), FAST, proposal(0, 300 * KIB)))
        await kv.put("jobs/done", 1)
        await kv.delete("jobs/done")
        for member in nodes.values():
            member.downlink, member.delay = 80 * KIB, FAR
        assert await kv.purge("jobs/", enable=True) == 1
        await kv.compact("jobs/")
