"""The metrics follow what happens, and are those that the manual and the alert rules name."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from random import Random

import pytest
import trio
from trio.testing import MockClock

from bench.harness.certificates import certify, make_ca
from paxoskv import leases, open_kv
from paxoskv._base.identity import Epoch
from paxoskv.member.jobs._learner import Learner
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.catchup import CATCH_UP_INTERVAL
from paxoskv.member.monitoring.exposition import Exposition
from paxoskv.member.server.server import Server
from paxoskv.member.storage import journal
from paxoskv.net.tls import Certificates
from paxoskv.paxos.messages import FAST, Accept
from paxoskv.wire.messages import Turn, Watch
from tests.conftest import needs_openssl
from tests.member.acceptor.serving import SlowDisk, accept, serving
from tests.member.jobs.steps import commit
from tests.member.storage.disks import PAGE
from tests.support.network import network

from .scraping import scrape

DOCS = Path(__file__).parents[3] / "docs"


async def test_requests_and_syncs_are_counted(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "MAX_RECORD_BYTES", 16 * PAGE)
    disk = SlowDisk()
    with disk.used():
        async with serving(disk) as server:
            peer = await server.connect()
            disk.hold()
            await peer.send(accept("secret-a", n=2), accept("secret-b"), accept("secret-a", n=1))
            await trio.sleep(0.3)
            disk.go_on()
            await peer.parts()
            await peer.send(Watch("secret-c", -1))
            assert await peer.is_silent()
            page = scrape(server.server)
            disk.fail()
            await peer.send(accept("secret-d"))
            await peer.is_dropped()
            assert scrape(server.server).samples["refusals_total:disk"] == 1
    assert "secret" not in page.text
    expected = {
        "requests_total": 4,
        "conflicts_total": 1,
        "keys": 2,
        "watches": 1,
        "connections": 1,
        "fsync_duration_seconds_bucket:0.25": 0,
        "fsync_duration_seconds_bucket:0.5": 1,
        "fsync_duration_seconds_count": 1,
        "fsync_duration_seconds_sum": pytest.approx(0.3),
    }
    assert {name: page.samples[name] for name in expected} == expected


async def test_the_waits_for_turns_are_counted(autojump_clock: MockClock) -> None:
    async with network() as (member, *_):
        await member.ask(Turn("foo", 400))
        await member.ask(Turn("foo"), client=b"b" * 16)
        samples = scrape(Server(member.host)).samples
    parts = "bucket:0.25", "bucket:0.5", "count", "sum"
    found = [samples[f"turn_wait_seconds_{each}"] for each in parts]
    assert found == pytest.approx([1, 2, 2, 0.4], abs=0.01)


async def test_refusals_are_counted_by_reason(autojump_clock: MockClock) -> None:
    async with serving(connections=1) as server:
        peer = await server.connect()
        await peer.stream.send_all(b"\xff" * 8)
        await peer.is_dropped()
        for _ in range(3):  # the first never greets, and the others find no room
            server.open()
        await trio.sleep(60)
        samples = scrape(server.server).samples
    counted = {name: count for name, count in samples.items() if "refusals" in name and count}
    assert counted == {
        "refusals_total:protocol": 1,
        "refusals_total:stalled": 1,
        "refusals_total:connection_limit": 2,
    }


@pytest.mark.parametrize("has_successor", [False, True])
async def test_a_member_counts_as_removed_unless_it_has_a_successor(has_successor: bool) -> None:
    async with network() as (me, *_):
        assert scrape(Server(me.host)).samples["removed"] == 0
        mine, *others = me.identity.members
        successors = [mine._replace(id=b"s" * 16)] if has_successor else []
        me.host.enter(Epoch(2, (*others, *successors), ()))
        assert scrape(Server(me.host)).samples["removed"] == (not has_successor)


async def test_background_failures_are_counted_by_task(autojump_clock: MockClock) -> None:
    async with network() as (me, *others), trio.open_nursery() as nursery:
        nursery.start_soon(Background(me.host, rng=Random(1)).run)
        await trio.sleep(5)
        assert scrape(Server(me.host)).samples["background_failures_total:settling"] == 0
        for each in others:
            each.stop()
        instance, _, proposal = commit("abandoned", 0, 1)
        await me.ask(Accept(instance, FAST, proposal))
        await trio.sleep(30)
        assert scrape(Server(me.host)).samples["background_failures_total:settling"] > 1
        assert scrape(Server(me.host)).samples["background_failures_total:expiry"] == 0
        nursery.cancel_scope.cancel()


@pytest.mark.heavy
@pytest.mark.cpu(4)  # it simulates twelve minutes
async def test_a_member_is_caught_up_only_once_it_has_learned_what_it_missed(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def learn_slowly(self: Learner, page: object) -> int:
        await trio.sleep(20)
        return await learn_page(self, page)

    async def caught_up_after(seconds: float) -> float:
        await trio.sleep(seconds)
        return scrape(Server(me.host)).samples["caught_up"]

    learn_page = Learner.learn_page
    monkeypatch.setattr(Learner, "learn_page", learn_slowly)
    async with network() as (me, *others), trio.open_nursery() as nursery:
        assert await caught_up_after(0) == 0
        nursery.start_soon(Background(me.host, rng=Random(1)).run)
        assert [await caught_up_after(15) for _ in range(2)] == [0, 1]
        for each in others:
            each.stop()
        assert await caught_up_after(15) == 0
        for each in others:
            each.start()
        assert [await caught_up_after(seconds) for seconds in (15, 60)] == [0, 1]
        routine = [await caught_up_after(15) for _ in range(int(CATCH_UP_INTERVAL) // 15 + 2)]
        assert all(routine)
        nursery.cancel_scope.cancel()


async def test_the_reach_of_the_winners_grows_until_the_table_is_full(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "now", trio.current_time)
    monkeypatch.setattr("paxoskv.paxos.winners.MAX_WINNER_BYTES", 2000)  # twice three entries
    async with network(1) as (member,), open_kv([member.address]) as kv:
        server = Server(member.host)
        await trio.sleep(100)
        assert scrape(server).samples["remembered_winners_seconds"] == pytest.approx(100, abs=0.1)
        for number in range(20):
            await kv.put("key", number)
            await trio.sleep(1)
        assert 3 <= scrape(server).samples["remembered_winners_seconds"] <= 7


async def test_the_reach_of_the_versions_stays_below_a_minute_and_falls_if_writes_fill_the_table(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "now", trio.current_time)
    monkeypatch.setattr("paxoskv.member.acceptor._recent._GENERATION_BYTES", 1000)  # three entries
    async with network(1) as (member,), open_kv([member.address]) as kv:
        server, reaches = Server(member.host), []
        for _ in range(10):
            reaches.append(round(scrape(server).samples["remembered_versions_seconds"]))
            await trio.sleep(11)
            member.host.watches.sweep()
        assert reaches == [0, 11, 22, 33, 44, 55, 33, 44, 55, 33]
        for number in range(20):
            await kv.put("key", number)
            await trio.sleep(1)
        assert 1 <= scrape(server).samples["remembered_versions_seconds"] <= 7


@pytest.mark.skipif(sys.platform != "linux", reason="they are read from /proc")
async def test_the_process_has_its_metrics_under_both_names() -> None:
    lines = Exposition().page().body.decode().splitlines()
    names = {line.split()[0] for line in lines}
    assert {"process_start_time_seconds", "paxoskv_process_start_time_seconds"} <= names


@needs_openssl
@pytest.mark.parametrize(("days", "soon"), [((-0.5, 0.5), 0), ((-0.95, 0.05), 1), ((-350, 15), 1)])
async def test_a_certificate_expires_soon_relative_to_its_lifetime(
    days: tuple[float, float], soon: int, tmp_path: Path
) -> None:
    tls = Certificates(*certify(make_ca(tmp_path, "ca"), "one", days=days), host="127.0.0.1")
    async with serving() as server:
        samples = scrape(server.server, None, tls).samples
    assert [samples[f"certificate_expires_soon:{file}"] for file in ("cert", "ca")] == [soon, 0]


@needs_openssl
async def test_the_manual_lists_all_metrics_and_the_rules_use_no_other(tmp_path: Path) -> None:
    tls = Certificates(*certify(make_ca(tmp_path, "ca"), "one"), host="127.0.0.1")
    async with serving() as server:
        text = scrape(server.server, tmp_path, tls).text
    names = {*re.findall(r"^# TYPE (?!(?:paxoskv_)?process_)(\w+)", text, re.MULTILINE)}
    manual = (DOCS / "monitoring.md").read_text()
    assert {*re.findall(r"^\| `(paxoskv_\w+)`", manual, re.MULTILINE)} == names
    used = re.findall(r"paxoskv_(?!process_)\w+", (DOCS / "deploy/alerts.yml").read_text())
    assert {each.removesuffix("_bucket") for each in used} <= names
