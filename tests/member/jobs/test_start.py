"""A member that starts votes only once a quorum has had the chance to expose it."""

from __future__ import annotations

import logging
import math
from itertools import combinations
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from bench.harness.certificates import certify, make_ca
from bench.harness.cluster import acceptor_processes
from paxoskv import Unavailable, VersionTaken, open_kv
from paxoskv._base.identity import Address, Epoch, Member, new_id
from paxoskv.net.tls import reloading_context
from tests.client.together import together
from tests.conftest import needs_openssl
from tests.member.monitoring.scraping import endpoint, until
from tests.support.snapshots import ATTESTED, Machines, Snapshot, at_site, machines
from tests.support.waiting import eventually
from tests.tools.cli.shell import command

WAITS = "waits for a quorum to confirm that it is no old copy"


async def vote_without_b(cluster: Machines) -> dict[str, Snapshot]:
    """Let a and c choose a value. Return a snapshot of c from before, which b can expose."""
    snapshot = cluster.snapshot("c")
    cluster.members["b"].distances["first"] = math.inf
    with at_site("first"):
        async with cluster.client() as kv:
            await kv.set("k", 0, "tea")
    await trio.sleep(ATTESTED)
    return snapshot


@pytest.mark.parametrize("witness", ["starts later", "runs"])
async def test_r10_an_old_copy_makes_no_quorum_with_its_witness(
    autojump_clock: MockClock, witness: str
) -> None:
    """The copy needs over a second to ask the witness, but the client is near both."""

    async def start_witness() -> None:
        await trio.sleep(2.3)
        cluster.start("b")
        cluster.members["b"].distances["c"] = 0.8

    async with machines() as cluster:
        snapshot = await vote_without_b(cluster)
        cluster.crash("abc" if witness == "starts later" else "ac")
        cluster.members["b"].distances["c"] = 0.8
        cluster.revert(snapshot)
        async with cluster.client(timeout=20) as kv, trio.open_nursery() as nursery:
            if witness == "starts later":
                nursery.start_soon(start_witness)
            with pytest.raises(Unavailable):
                await kv.set("k", 0, "coffee")
        assert cluster.refused == {"c"}
        cluster.start("a")
        async with cluster.client() as kv:
            with pytest.raises(VersionTaken):
                await kv.set("k", 0, "coffee")


async def test_r10_a_snapshot_with_memory_is_refused_however_much_it_writes(
    autojump_clock: MockClock,
) -> None:
    async with machines() as cluster:
        snapshot = await vote_without_b(cluster)
        cluster.crash("ac")
        cluster.members["b"].distances["c"] = 0.8
        cluster.revert(snapshot, with_memory=True)
        cluster.members["c"].distances["b"] = 0.8
        async with cluster.client() as kv:
            for ver in range(20):
                await kv.set("other", ver, ver)
        assert not cluster.refused
        await trio.sleep(20)
        assert cluster.refused == {"c"}


@pytest.mark.parametrize("gap", [0, 0.5, 30])
@pytest.mark.parametrize(("names", "back"), [("ab", "ba"), ("abc", "ca"), ("abcde", "eac")])
async def test_after_a_power_cut_a_bare_majority_serves_as_soon_as_it_is_back(
    autojump_clock: MockClock, names: str, back: str, gap: float
) -> None:
    async with machines(names) as cluster:
        async with cluster.client() as kv:
            await kv.add("tickets")
        cluster.crash(names)
        for name in back:
            await trio.sleep(gap)
            cluster.start(name)
        async with cluster.client(timeout=0.3) as kv:
            assert await kv.add("tickets") == 2


async def test_r10_of_five_members_a_starting_one_needs_two_others(
    autojump_clock: MockClock,
) -> None:
    async with machines("abcde") as cluster:
        for reached in [*combinations("bcde", 1), *combinations("bcde", 2)][2:6]:
            for name in "bcde":
                cluster.members[name].distances["a"] = 0 if name in reached else math.inf
            cluster.crash("a")
            cluster.start("a")
            await trio.sleep(3)
            assert cluster.members["a"].host.gate.is_open == (len(reached) == 2)


async def test_a_member_that_has_started_needs_no_other_member_to_go_on(
    autojump_clock: MockClock,
) -> None:
    async with machines() as cluster:
        for member in cluster.members.values():
            member.distances |= dict.fromkeys("abc", math.inf)
            member.cut()
        await trio.sleep(30)
        async with cluster.client() as kv:
            assert await kv.add("tickets") == 1


@pytest.mark.parametrize("waited", [0, 10])
@pytest.mark.parametrize("known", [3, 5], ids=["told by a client", "told by a member"])
async def test_a_member_that_has_missed_a_change_is_confirmed_by_the_new_members(
    autojump_clock: MockClock, known: int, waited: float
) -> None:
    """Too few of the members that it knows are left, so it must hear of the new epoch."""
    async with machines("abcde") as cluster:
        cluster.crash("abcde")
        cluster.start("de")
        staying = [cluster.identities[name] for name in "ade"]
        epoch = Epoch(2, tuple(Member(each.acceptor, each.address) for each in staying))
        for name in "de":
            cluster.members[name].host.enter(epoch)
        await trio.sleep(ATTESTED)
        cluster.crash("e")
        cluster.identities["a"] = staying[0]._replace(members=staying[0].members[:known])
        cluster.start("a")  # in its own epoch, d makes no quorum with it
        await trio.sleep(waited)
        async with cluster.client() as kv:
            assert await kv.add("tickets") == 1


async def test_members_at_each_others_addresses_serve(autojump_clock: MockClock) -> None:
    async with machines() as cluster:
        cluster.crash("abc")
        cluster.places = {"a": "b", "b": "c", "c": "a"}
        cluster.start("abc")
        async with cluster.client() as kv:
            assert await kv.add("tickets") == 1


async def test_a_lone_member_goes_on_although_it_cannot_reach_a_newcomer(
    autojump_clock: MockClock,
) -> None:
    async with machines("a") as cluster:
        host, (lone,) = cluster.members["a"].host, cluster.identities["a"].members
        host.enter(Epoch(2, (lone, Member(new_id(), Address("unreachable", 1)))))
        await trio.sleep(10)
        assert host.gate.is_open


async def test_the_log_and_the_errors_of_clients_say_what_a_member_waits_for(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    def logged() -> list[str]:
        return [each.getMessage() for each in caplog.records if each.name.endswith("attestation")]

    caplog.set_level(logging.INFO, "paxoskv")
    async with machines() as cluster, cluster.client(timeout=2) as kv:
        await kv.get("k")
        cluster.crash("abc")
        cluster.start("a")
        with pytest.raises(Unavailable, match=WAITS):
            await kv.get("k")
        assert not logged(), "the others may be starting too"
        await trio.sleep(10)
        (warning,) = logged()
        assert warning.startswith("does not vote yet")
        assert "b:1: connection refused; c:1: connection refused" in warning
        cluster.start("b")
        assert await kv.get("k") is None
        assert logged()[1:] == ["a quorum has confirmed that its directory is no old copy"]


async def test_an_error_keeps_the_reason_of_a_member_while_the_client_reconnects(
    autojump_clock: MockClock,
) -> None:
    """The member ends each connection, so a distant client often awaits its next greeting."""
    errors = []
    with at_site("far"):
        async with machines() as cluster, cluster.client(timeout=2) as kv:
            await kv.get("k")
            cluster.crash("abc")
            cluster.start("a")
            cluster.members["a"].distances["far"] = 0.1
            for _ in range(100):
                with pytest.raises(Unavailable) as raised:
                    await kv.get("k")
                errors.append(str(raised.value))
    assert any("did not greet yet" in error for error in errors)
    assert [error for error in errors if WAITS not in error] == []


@pytest.mark.processes
@needs_openssl
async def test_r10_a_lone_process_says_what_it_waits_for_and_serves_with_a_second(
    tmp_path: Path,
) -> None:
    files = certify(make_ca(tmp_path, "ca"), "member")
    context = reloading_context(*files)
    async with acceptor_processes(3, "--metrics=127.0.0.1:0", *files.options) as acceptors:
        addresses = [each.address for each in acceptors]
        async with open_kv(addresses, timeout=60, ssl_context=context) as kv:
            await kv.add("tickets")
            await together(*[each.kill for each in acceptors])
            lone = acceptors[0] = await acceptors[0].start_again()
            page = await until(endpoint(lone), "/readyz", lambda page: WAITS in page.text)
            assert page.status == 503
            assert all(address in page.text for address in addresses[1:])
            status = await trio.to_thread.run_sync(
                lambda: command("status", *files.options, cluster=addresses)
            )
            assert status.code == 4
            assert WAITS in status.json[0]["problem"]
            assert "disk" not in status.error
            await eventually(lambda: "does not vote yet" in lone.log.read_text(), 0.05)
            acceptors[1] = await acceptors[1].start_again()
            assert await kv.add("tickets") == 2
            await until(endpoint(lone), "/readyz", lambda page: page.status == 200)
