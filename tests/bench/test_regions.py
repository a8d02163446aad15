"""Real processes in sites. A busy machine only adds time, so latencies have only lower bounds."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from unittest import mock

import pytest
import trio

from bench.duel.measure import best_leader, measure_runs, open_arena
from bench.duel.processes import ask_all
from bench.duel.results import Plan
from bench.duel.sites import Geography
from bench.figures import caller
from bench.figures import regions as table
from bench.figures.caller import CALLS
from bench.figures.measurements import SMOKE
from bench.harness.cluster import free_addresses
from bench.harness.health import MemberError
from bench.harness.regions import Regions
from bench.systems.etcd import Etcd, EtcdCluster, aetcd_missing
from paxoskv._base.tasks import background_nursery

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

ECHO = """
import socket, sys
with socket.create_server(("127.0.0.1", int(input()))) as server:
    print(flush=True)
    while True:
        caller = server.accept()[0]
        caller.sendall(caller.recv(1))
"""
PING = """
import socket
host, port = input().split()
with socket.create_connection((host, int(port))) as server:
    server.sendall(b"x")
    try:
        print(len(server.recv(1)), flush=True)
    except ConnectionResetError:
        print(0, flush=True)
    input()
"""


def on_a_line(members: str, clients: str, **places: float) -> Geography:
    trips = {a: {b: abs(x - y) for b, y in places.items()} for a, x in places.items()}
    return Geography(trips, tuple(members), tuple(clients))


@asynccontextmanager
async def program(text: str):
    async with background_nursery() as nursery:
        run = partial(trio.run_process, check=False, stdin=-1, stdout=-1)
        yield await nursery.start(run, [sys.executable, "-S", "-c", text])


@asynccontextmanager
async def echo_and_ping(asked: list):
    """Yield the regions, the two addresses of a server in `a`, and a client that is not placed."""
    regions = Regions(lambda *sites: asked.append(sites) or 100, ["a"])
    front, back = free_addresses(2)
    async with program(ECHO) as server, program(PING) as client:
        await ask_all([server], [str(back.port)], 60)
        async with regions.relays({front: back}, [server]):
            yield regions, front, back, client


@pytest.mark.processes
@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
async def test_a_relay_finds_the_site_of_its_caller_and_times_itself(host: str) -> None:
    async with echo_and_ping(asked := []) as (regions, front, _, client):
        regions.place(client.pid, "b")
        began = time.monotonic()
        assert await ask_all([client], [f"{host} {front.port}"], 60) == [b"1\n"]
        took_ms = 1e3 * (time.monotonic() - began)
        await regions.check()
    assert asked == [("b", "a")]
    assert len(regions.late) == 2
    assert 0 < regions.late_ms <= (took_ms - 100) / 2


@pytest.mark.processes
async def test_a_process_without_a_site_is_not_relayed() -> None:
    async with echo_and_ping([]) as (_, front, _, client):
        assert await ask_all([client], [f"{front.host} {front.port}"], 60) == [b"0\n"]


@pytest.mark.processes
async def test_a_bypass_ends_the_run() -> None:
    async def bypass() -> None:
        async with echo_and_ping([]) as (regions, _, back, client):
            regions.place(client.pid, "b")
            await ask_all([client], [f"{back.host} {back.port}"], 60)
            await trio.sleep(30)

    with pytest.raises(MemberError, match="in b has bypassed the relay of the member in a"):
        await bypass()


@pytest.mark.parametrize(
    ("members", "clients", "down", "leader"),
    [
        ("abc", "abc", 0, 1),
        ("abc", "a", 0, 0),
        ("abc", "d", 0, 2),
        ("abc", "d", 1, 1),
        ("caa", "ac", 0, 1),
    ],
)
def test_the_leader_of_etcd_is_the_best_placed(members, clients, down, leader) -> None:
    assert best_leader(on_a_line(members, clients, a=0, b=10, c=50, d=60), down) == leader


@pytest.mark.parametrize(
    ("strategy", "members", "down", "least_ms"),
    [
        pytest.param("backoff", "abc", 0, [80, 240], marks=pytest.mark.processes),
        pytest.param("etcd", "abc", 0, [40, 200], marks=pytest.mark.slow),
        # The leader is at b, which is 40 ms from its majority, 40 from a, and 120 from c.
        pytest.param("etcd", "bbacc", 1, [80, 160], marks=pytest.mark.slow),
    ],
)
async def test_no_site_of_a_real_duel_is_quicker_than_its_distances(
    strategy, members, down, least_ms
) -> None:
    if missing := strategy == "etcd" and Etcd().missing():
        pytest.skip(missing)
    sites = on_a_line(members, "ac", a=0, b=40, c=160)
    plan = Plan([2], [strategy], len(members), 2, 2, 0, down=down, geography=sites)
    await measure_runs(plan, (results := []).extend)
    for wins, least in zip(results[0].wins, least_ms, strict=True):
        assert 0 < wins <= 2000 / least + 1


async def test_etcd_has_a_leader_once_all_members_agree(tmp_path) -> None:
    answers = [[7, 0], [7, 8], [8, 8]]

    async def statuses() -> list[dict]:
        return [
            {"header": {"member_id": member}} | ({"leader": leader} if leader else {})
            for member, leader in zip((7, 8), answers.pop(0), strict=True)
        ]

    cluster = EtcdCluster([], ["a", "b"], [], None, tmp_path)
    cluster._statuses = statuses
    assert await cluster.leader() == 1


@pytest.mark.slow
async def test_etcd_is_called_at_the_nearest_member_and_must_keep_its_leader() -> None:
    if missing := Etcd().missing():
        pytest.skip(missing)
    sites = on_a_line("abc", "ad", a=0, b=10, c=50, d=60)
    async with open_arena(Plan([1], [], 3, 0, 1, 0, geography=sites), etcd=True) as arena:
        assert arena.nearest == {"a": arena.addresses[:1], "d": arena.addresses[2:]}
        await arena.check()
        cluster: EtcdCluster = arena.check_leader.__self__
        assert await cluster.leader() == best_leader(sites)
        await cluster._control(cluster.urls, "move-leader", f"{cluster._ids[2]:x}")
        with pytest.raises(MemberError, match="lost its leader"):
            await arena.check()


@pytest.mark.slow
async def test_without_sites_etcd_is_called_at_its_leader(capsys) -> None:
    if missing := Etcd().missing():
        pytest.skip(missing)
    async with open_arena(Plan([1], [], 3, 0, 1, 0), etcd=True) as arena:
        (cluster,) = arena.check_leader.args
        leader = await cluster.leader()
        assert arena.addresses == [cluster.client_urls[leader]]
        await arena.check()
        assert "warning" not in capsys.readouterr().err
        await cluster.kill(leader)
        await arena.check_leader()
        assert "leader has changed" in capsys.readouterr().err


@pytest.mark.slow
async def test_no_call_of_the_table_beats_the_nearest_majority(monkeypatch) -> None:
    if missing := aetcd_missing() or Etcd().missing():
        pytest.skip(missing)
    monkeypatch.delitem(table.GEOGRAPHIES, "Atlantic")
    records = await table.measure(SMOKE)
    assert len(records) == 6
    for each in records:
        assert min(map(each.get, CALLS)) > table.GEOGRAPHIES["Europe"].limit_ms(each["site"])
        assert each["late_ms"] > 0


def test_etcd_reads_locally_only_where_its_transaction_verifies_the_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = mock.AsyncMock(transactions=mock.MagicMock())
    client.get.return_value = mock.Mock(value=b"v", mod_revision=2)
    client.transaction.return_value = True, []
    peer = mock.Mock(connect=lambda _: nullcontext(client))
    monkeypatch.setitem(sys.modules, "bench.peers.aetcd_load", peer)
    monkeypatch.setattr(caller, "wait_for_go", lambda: None)
    asyncio.run(caller._etcd(["unused"], ["key"] * (caller.WARM_UP + 1)))
    reads = {(*call.args, call.kwargs.get("serializable")) for call in client.get.call_args_list}
    verified = {(b"key/" + name, True) for name in (b"modify", b"first", b"second")}
    assert reads == {(b"key/read", None), *verified}
