"""What a member does when its files are deleted, or its path leads to another directory."""

from __future__ import annotations

import threading
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio

from bench.harness.cluster import free_addresses
from paxoskv import Unavailable, open_kv
from paxoskv._base.identity import Address
from paxoskv.errors import DirectoryError
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs import directory_watch
from paxoskv.member.jobs.directory_watch import keep_checking, watch_directory
from paxoskv.member.server.listening import listen
from paxoskv.member.server.server import Server
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.disk import FilesDeletedError
from tests.client.admin.lettered import abandon, at, lettered_cluster
from tests.support.directories import delete, put_at, use_small_journals
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def _quickly(monkeypatch):
    use_small_journals(monkeypatch)
    monkeypatch.setattr(directory_watch, "DIRECTORY_CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(directory_watch, "GRACE", 0.1)


class Member:
    """A member in this process. ``exit`` is the error with which it has ended, or ""."""

    def __init__(self, path):
        self.path, self.exit = path, ""

    async def run(self, task_status):
        with hold_directory(self.path) as held:
            self.host = Host(held.identity, held.disk())
            async with trio.open_nursery() as nursery:
                await nursery.start(Server(self.host).serve, await listen(held.identity.address))
                task_status.started()
                try:
                    await watch_directory(self.host, held.check)
                except DirectoryError as error:
                    self.exit = str(error)
                nursery.cancel_scope.cancel()

    async def delete(self):
        delete(self.path)
        self.path.mkdir()
        await eventually(lambda: self.host.is_refusing, 0.01)


@asynccontextmanager
async def three_members(base):
    addresses = [Address(*each) for each in free_addresses(3)]
    members = [*map(Member, init_cluster(base / "cluster", addresses))]
    async with trio.open_nursery() as nursery:
        for member in members:
            await nursery.start(member.run)
        yield [*map(str, addresses)], *members
        nursery.cancel_scope.cancel()


async def test_r1_a_member_without_files_exits_only_if_the_others_have_a_quorum(tmp_path):
    async with three_members(tmp_path) as (addresses, a, b, c):
        await a.delete()
        await eventually(lambda: a.exit, 0.01)
        assert "The others have a quorum" in a.exit
        async with open_kv(addresses, timeout=60) as kv:
            await kv.put("key", 1)
        await b.delete()
        async with open_kv(addresses, timeout=1) as kv:
            with pytest.raises(Unavailable):
                await kv.put("key", 2)
        assert (b.exit, c.exit, c.host.is_refusing) == ("", "", False)


async def test_members_that_have_not_noticed_their_loss_yet_are_no_quorum(tmp_path, monkeypatch):
    probe, has_answered = directory_watch.probe, trio.Event()

    async def probe_and_lose_the_quorum(client):
        await probe(client)
        await b.delete()
        has_answered.set()

    monkeypatch.setattr(directory_watch, "probe", probe_and_lose_the_quorum)
    async with three_members(tmp_path) as (_, a, b, _):
        await a.delete()
        await has_answered.wait()
        await trio.sleep(0.5)
        assert (a.exit, b.exit) == ("", "")


@asynccontextmanager
async def staying_without_files(host, monkeypatch):
    """Check that a member without files stays until the block has run, and exits afterwards."""
    has_exited = trio.Event()

    async def find_deleted(_):  # without a thread, beside which the simulated clock would jump
        await trio.sleep(1)
        raise FilesDeletedError("journal-1")

    async def watch():
        with pytest.raises(DirectoryError, match="The others have a quorum"):
            await watch_directory(host, Mock())
        has_exited.set()

    monkeypatch.setattr(directory_watch, "keep_checking", find_deleted)
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await trio.sleep(15)
            assert not has_exited.is_set()
            yield


@pytest.mark.heavy
async def test_a_member_without_files_stays_until_a_quorum_is_filled(autojump_clock, monkeypatch):
    async with lettered_cluster() as nodes:
        await nodes.change("abc", "abd")
        async with staying_without_files(nodes["a"].host, monkeypatch):
            await nodes["d"].host.mark_filled()


@pytest.mark.heavy
async def test_r13_a_member_without_files_stays_while_a_change_needs_it(
    autojump_clock, monkeypatch
):
    async with lettered_cluster() as nodes:
        await abandon(nodes, "abd", has_begun=False)
        nodes.stop("d")
        async with staying_without_files(nodes["a"].host, monkeypatch), open_kv(at("bc")) as kv:
            nodes["d"].start()
            await kv.change_members(add=at("d"), remove=at("c"))
            await nodes["d"].host.mark_filled()


async def test_r10_each_member_exits_when_its_path_leads_elsewhere(tmp_path):
    async with three_members(tmp_path) as (_, *members):
        for member in members:
            (tmp_path / "volume").mkdir()
            put_at(member.path, tmp_path / "volume")
            await eventually(lambda: member.exit, 0.01)  # noqa: B023
            assert "now leads to another directory" in member.exit
    assert [file for member in members for file in member.path.iterdir()] == []


@pytest.mark.real_time
async def test_a_check_that_hangs_holds_nothing_up():
    is_over = threading.Event()
    check = Mock(side_effect=is_over.wait)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_checking, check)
        await eventually(lambda: check.called)
        await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    is_over.set()
    assert check.call_count == 1
