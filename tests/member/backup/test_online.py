"""A backup of a running cluster, on a network in memory."""

from __future__ import annotations

import pytest
import trio

from paxoskv import Unavailable, open_kv
from paxoskv._base.tasks import map_concurrently
from paxoskv.member.backup import online
from paxoskv.member.backup.file import Guarantee
from paxoskv.paxos.messages import FAST, Accept, Instance, Proposal, ProposalId, Refusal
from paxoskv.paxos.requests import SCAN
from paxoskv.values import encode_value
from tests.client.admin.lettered import at, lettered_cluster
from tests.support.network import ROUND_TRIP, STRANGER

from .files import Recording

KEYS = [f"key{number:02}" for number in range(40)]
VOTE_LOG_ROUND_TRIPS = online._VOTE_LOG_ROUND_TRIPS


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_PAGE_KEYS", 4)
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_COLUMN_KEYS", 4)
    monkeypatch.setattr(online, "_VOTE_LOG_INTERVAL", 0.0)
    monkeypatch.setattr(online, "_VOTE_LOG_ROUND_TRIPS", 0)


async def fill(kv):
    """Write all keys, and return what a backup must have."""
    await map_concurrently(lambda key: kv.put(key, key), KEYS)
    return {key: (0, encode_value(key)) for key in KEYS}


def vote_for(key, ver, value):
    proposal = Proposal(ProposalId(STRANGER, 1), encode_value(value))
    return Accept(Instance(key, ver), FAST, proposal, append=False)


async def pages_read(member, count):
    while sum(kind == SCAN for kind, *_ in member.requests) < count:  # noqa: ASYNC110
        await trio.sleep(0.0005)


@pytest.mark.parametrize("fault", ["stop", "freeze"])
async def test_with_a_member_down_and_another_behind(autojump_clock, fault):
    async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
        nodes["b"].stop()
        expected = await fill(kv)
        await kv.delete("key07")
        nodes["b"].start()
        getattr(nodes["a"], fault)()
        latest, summary = await Recording().back_up(kv)
    assert latest == expected | {"key07": (1, None)}
    assert (summary.guarantee, summary.uncertain) == (Guarantee.SNAPSHOT, 0)


async def test_a_backup_outlasts_the_timeout_while_values_advance(autojump_clock):
    async with lettered_cluster() as nodes, open_kv(at("abc"), timeout=1.5) as kv:
        nodes.stop("c")
        for letter in "ab":
            await nodes[letter].ask(vote_for("voted", 0, bytes(250_000)))
        nodes["a"].downlink = nodes["b"].downlink = 80_000
        latest, summary = await Recording().back_up(kv)
    assert ([*latest], summary.guarantee) == (["voted"], Guarantee.SNAPSHOT)


async def test_distant_vote_logs_are_not_read_after_every_page(autojump_clock, monkeypatch):
    monkeypatch.setattr(online, "_VOTE_LOG_ROUND_TRIPS", VOTE_LOG_ROUND_TRIPS)
    async with lettered_cluster("a") as nodes:
        nodes["a"].delay = 0.25
        async with open_kv(at("a")) as kv:
            await fill(kv)
            began = trio.current_time()
            await Recording().back_up(kv)
    assert trio.current_time() - began < 0.25 * (len(KEYS) / 4 + 7)


async def test_without_a_quorum_there_is_no_backup(autojump_clock):
    async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
        nodes.stop("ab")
        with pytest.raises(Unavailable):
            await Recording().back_up(kv)


async def test_a_key_that_is_written_after_it_was_read_is_read_again(autojump_clock):
    async def write():
        await pages_read(nodes["a"], 3)
        await kv.put("key00", "first")
        await kv.put("key39", "second")

    async with (
        lettered_cluster() as nodes,
        open_kv(at("abc")) as kv,
        trio.open_nursery() as nursery,
    ):
        nodes["c"].stop()
        await fill(kv)
        nursery.start_soon(write)
        latest, summary = await Recording().back_up(kv)
    assert latest["key39"] == (1, encode_value("second"))
    assert latest["key00"] == (1, encode_value("first"))
    assert (summary.guarantee, summary.uncertain) == (Guarantee.SNAPSHOT, 0)


async def test_a_vote_that_was_passed_over_cannot_choose_anything_later(autojump_clock):
    async with lettered_cluster("abcde") as nodes, open_kv(at("abcde")) as kv:
        await kv.put("foo", 0)
        nodes["d"].delay = nodes["e"].delay = 1.2 * ROUND_TRIP  # too slow to be sources
        await nodes["a"].ask(vote_for("foo", 3, "low"))
        await nodes["a"].ask(vote_for("foo", 5, "high"))
        latest, _ = await Recording().back_up(kv)
        assert latest == {"foo": (0, encode_value(0))}
        for ver in (3, 5):
            (reply,) = await nodes["b"].ask(vote_for("foo", ver, "late"))
            assert isinstance(reply, Refusal)


@pytest.mark.parametrize("limit", [online.MAX_CHANGED_BYTES, 0])
async def test_it_ends_although_a_writer_never_does(autojump_clock, monkeypatch, limit):
    monkeypatch.setattr(online, "MAX_CHANGED_BYTES", limit)

    async def write():
        async with open_kv(at("abc")) as other:
            while True:
                await other.put("busy", "again")

    async with lettered_cluster(), open_kv(at("abc")) as kv, trio.open_nursery() as nursery:
        expected = await fill(kv)
        nursery.start_soon(write)
        await trio.sleep(0.01)
        writer = Recording()
        latest, summary = await writer.back_up(kv)
        nursery.cancel_scope.cancel()
    assert latest.pop("busy")
    assert latest == expected
    wanted = (Guarantee.SNAPSHOT, ["busy"]) if limit else (Guarantee.ACKNOWLEDGED, [])
    assert (summary.guarantee, writer.uncertain) == wanted


@pytest.mark.parametrize(
    ("restarts", "guarantee"), [(1, Guarantee.SNAPSHOT), (2, Guarantee.ACKNOWLEDGED)]
)
async def test_it_starts_over_once_if_a_source_restarts(autojump_clock, restarts, guarantee):
    async def restart():
        for _ in range(restarts):
            await pages_read(nodes["a"], 3)
            nodes.restart("a")

    async with (
        lettered_cluster() as nodes,
        open_kv(at("abc")) as kv,
        trio.open_nursery() as nursery,
    ):
        nodes["c"].stop()
        expected = await fill(kv)
        nursery.start_soon(restart)
        latest, summary = await Recording().back_up(kv)
    assert (latest, summary.guarantee, summary.entries) == (expected, guarantee, len(KEYS))
