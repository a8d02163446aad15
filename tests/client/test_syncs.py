"""How many fsyncs the calls of a lone client cost each member."""

from __future__ import annotations

import trio

from paxoskv import open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv.limits import COMMIT_DELAY
from tests.member.acceptor.serving import SlowDisk
from tests.member.storage.disks import PAGE
from tests.support.network import ROUND_TRIP, in_memory

from .steps import addresses, warm


async def run_at_once(function):
    """The mock clock would jump while a thread runs."""
    function()


async def test_a_get_and_a_set_take_one_fsync_and_watchers_still_see_the_write(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("paxoskv.member.storage.journal.MAX_RECORD_BYTES", 15 * PAGE)
    monkeypatch.setattr("paxoskv.member.acceptor._group_commit.run_in_thread", run_at_once)
    async with in_memory() as network:
        identities = new_cluster([Address(f"member{number}", 1) for number in range(3)])
        members = [network.run(each, storage=SlowDisk()) for each in identities]
        async with open_kv(addresses(members)) as kv:
            await warm(kv)
            await kv.set("foo", 0, 0)
            before = [each.storage.syncs for each in members]
            for _ in range(20):
                seen = await kv.get("foo")
                await kv.set("foo", seen.ver + 1, seen.val + 1)
            assert [each.storage.syncs for each in members] == [each + 20 for each in before]
            await kv.get("foo")
            await trio.sleep(COMMIT_DELAY + ROUND_TRIP)
            assert all(each.host.known("foo") == 20 for each in members)
