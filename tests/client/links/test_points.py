"""A client that outlives a rollback of the members is refused, and no other client is."""

from __future__ import annotations

import os
import shutil
import signal
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from bench.harness.certificates import certify, make_ca
from bench.harness.cluster import acceptor_processes
from paxoskv import KV, WrongCluster, leases, open_kv, sync
from paxoskv._bridge import direct
from paxoskv.client.client import Client
from paxoskv.net.stream import Stream
from paxoskv.net.tls import reloading_context
from tests.bridge.direct_reads import EAGER, settle, without_trio
from tests.client.together import together
from tests.conftest import needs_openssl
from tests.support.network import ROUND_TRIP
from tests.support.snapshots import ATTESTED, Machines, Snapshot, machines

RESTART = "after a rollback of all members, restart the client"


async def is_refused(call: partial[object]) -> bool:
    with pytest.raises(WrongCluster, match=RESTART):
        await call()
    return True


async def diverge(cluster: Machines, kv: KV) -> dict[str, Snapshot]:
    """Return snapshots of all members, after which the client has written once more."""
    await kv.put("mode", "kept")
    await trio.sleep(ATTESTED)
    snapshots = cluster.snapshot("abc")
    await kv.put("mode", "discarded")
    await trio.sleep(0.1)
    return snapshots


async def outgrow(cluster: Machines) -> None:
    """Let a new client write much more than the members have forgotten."""
    async with cluster.client() as kv:
        assert (await kv.get("mode")).val == "kept"
        for ver in range(20):
            await kv.set("other", ver, ver)


@pytest.mark.parametrize("with_memory", [False, True])
@pytest.mark.parametrize("when", ["in flight", "during the outage", "afterwards"])
async def test_r10_no_call_has_a_result_of_the_discarded_history(
    autojump_clock: MockClock, when: str, with_memory: bool
) -> None:
    async def roll_back() -> None:
        if when == "in flight":
            for member in cluster.members.values():
                member.cut_off = True
            await trio.sleep(0.01)
        cluster.crash("abc")
        await trio.sleep(1)
        cluster.revert(snapshots, with_memory=with_memory)

    async with machines() as cluster, cluster.client() as kv:
        snapshots = await diverge(cluster, kv)
        calls = partial(kv.get, "mode"), partial(kv.put, "mode", "built on the discarded one")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(roll_back)
            await trio.sleep({"in flight": 0.001, "during the outage": 0.5, "afterwards": 5}[when])
            await together(*[partial(is_refused, each) for each in calls])
        await outgrow(cluster)
        assert not cluster.refused


@pytest.mark.parametrize("restarts", [False, True])
async def test_r10_an_idle_client_is_refused_although_the_journals_have_grown(
    autojump_clock: MockClock, restarts: bool
) -> None:
    """Snapshots with memory go on in the same start, and reach the same positions again."""
    async with machines() as cluster, cluster.client() as kv:
        snapshots = await diverge(cluster, kv)
        cluster.crash("abc")
        cluster.revert(snapshots, with_memory=True)
        for member in cluster.members.values():
            member.isolate(kv, 5)
        await outgrow(cluster)
        await trio.sleep(10)
        if restarts:  # the members then no longer know what they have told to whom
            cluster.crash("abc")
            cluster.start("abc")
            await trio.sleep(ATTESTED)
        assert await is_refused(partial(kv.get, "mode"))


async def test_r10_what_only_a_sibling_has_seen_refuses_the_whole_client(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "now", trio.current_time)
    async with machines() as cluster, cluster.client() as kv:
        await kv.put("mode", "kept")
        await trio.sleep(ATTESTED)
        snapshots = cluster.snapshot("abc")
        await kv._client.open_sibling().append("put", "other", lambda _: b"\x01")
        await trio.sleep(0.1)
        cluster.crash("abc")
        cluster.revert(snapshots)
        assert await is_refused(partial(kv.get, "mode"))


@pytest.mark.parametrize("trouble", ["rollback", "no quorum"])
async def test_r12_a_client_and_its_sibling_back_off_from_a_member_that_greets_and_hangs_up(
    autojump_clock: MockClock, trouble: str
) -> None:
    """Each of them sees the other's new connection, which must not end its own backoff."""

    async def write(client: Client) -> None:
        with suppress(WrongCluster):
            await client.append("put", "other", lambda _: b"\x01")

    async with machines() as cluster, cluster.client() as kv:
        snapshots = await diverge(cluster, kv)
        both = kv._client, kv._client.open_sibling()
        await write(both[1])
        cluster.crash("abc")
        cluster.revert(snapshots if trouble == "rollback" else cluster.snapshot("a"))
        member = cluster.members["a"]
        connect = member.connect

        async def connect_slowly() -> Stream:
            await trio.sleep(ROUND_TRIP)
            assert len(member.tried) < 50
            return await connect()

        member.connect = connect_slowly
        with trio.move_on_after(3):
            await together(*[partial(write, each) for each in both], trio.sleep_forever)


@pytest.mark.parametrize("limit", [1, 2, 1000])
async def test_crashes_reconnects_and_a_full_table_of_witnesses_refuse_nobody(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr("paxoskv.member.storage.history.MAX_WITNESSES", limit)
    async with machines() as cluster, cluster.client() as one, cluster.client() as two:
        tickets = []
        for crashed in "", "abc", "", "a", "bc", "":
            tickets += [await kv.add("tickets") for kv in (one, two, two)]
            cluster.crash(crashed)
            cluster.start(crashed)
            for member in cluster.members.values():
                member.cut()
            await trio.sleep(ATTESTED)
        assert tickets == [*range(1, len(tickets) + 1)]
        assert not cluster.refused


async def test_an_old_copy_that_ran_alone_does_not_get_the_right_directory_refused(
    autojump_clock: MockClock,
) -> None:
    async with machines() as cluster:
        old = cluster.snapshot("c")
        async with cluster.client() as kv:
            await kv.add("tickets")
        cluster.crash("c")
        cluster.start("c")
        await trio.sleep(ATTESTED)
        cluster.crash("abc")
        right = cluster.snapshot("c")
        cluster.revert(old)
        async with open_kv(cluster.addresses[2:]) as kv:
            with trio.move_on_after(3):
                await kv.get("tickets")
            cluster.crash("c")
            cluster.revert(right)
            cluster.start("b")
            assert await kv.add("tickets") == 2


@pytest.mark.processes
@needs_openssl
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has direct reads")
async def test_r10_a_rollback_of_processes_refuses_a_writer_and_a_direct_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reader sees the discarded value only on its second connections."""

    def read_directly() -> None:
        with without_trio(reader):
            assert reader.get("mode").val == "discarded"

    def take_snapshots() -> None:
        """Copy all at one moment, within a start: the reader's links will know of that start."""
        for each in acceptors:
            each.signal(signal.SIGSTOP)
            os.waitid(os.P_PID, each.process.pid, os.WSTOPPED)
        for each in acceptors:
            shutil.copytree(each.directory, tmp_path / each.directory.name)
        for each in acceptors:
            each.signal(signal.SIGCONT)

    for name, value in {**EAGER, "IDLE_TIMEOUT": 600, "OVERLAP_PAUSE": 0}.items():
        monkeypatch.setattr(direct, name, value)
    files = certify(make_ca(tmp_path, "ca"), "member")
    options = {"timeout": 60, "ssl_context": reloading_context(*files)}
    async with acceptor_processes(3, *files.options) as acceptors:
        addresses = [each.address for each in acceptors]
        async with open_kv(addresses, **options) as writer:
            await writer.put("mode", "kept")
            await trio.sleep(ATTESTED)  # the members then write nothing more by themselves
            take_snapshots()
            reader = sync.connect(addresses, **options)
            try:
                await trio.to_thread.run_sync(settle, reader)
                await writer.put("mode", "discarded")
                await trio.to_thread.run_sync(read_directly)
                await together(*[each.kill for each in acceptors])
                for each in acceptors:
                    shutil.rmtree(each.directory)
                    (tmp_path / each.directory.name).rename(each.directory)
                acceptors[:] = await together(*[each.start_again for each in acceptors])
                assert await is_refused(partial(writer.get, "mode"))
                assert await is_refused(partial(trio.to_thread.run_sync, reader.get, "mode"))
            finally:
                await trio.to_thread.run_sync(reader.close)
        async with open_kv(addresses, **options) as kv:
            assert (await kv.get("mode")).val == "kept"
