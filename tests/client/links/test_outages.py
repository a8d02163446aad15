"""An application's log shows which members are lost, and why. The clock is a mock."""

from __future__ import annotations

import logging
import math
import subprocess
import sys
from random import Random

import pytest
import trio

from paxoskv import Unavailable, leases, open_kv, sync
from paxoskv.client.links.outages import BURST, INTERVAL
from paxoskv.member.jobs.background import Background
from tests.client.steps import addresses, warm
from tests.support.network import network


@pytest.fixture
def lines(caplog):
    """Return a function that takes the lines that the links have logged since the last call."""
    caplog.set_level(logging.DEBUG, "paxoskv.client.link")

    def take():
        records = [each for each in caplog.records if each.name == "paxoskv.client.link"]
        caplog.clear()
        assert all(each.levelno == logging.INFO for each in records)
        return sorted(each.getMessage() for each in records)

    return take


@pytest.mark.parametrize(("fault", "why"), [("stop", "closed"), ("freeze", "silent")])
async def test_each_change_is_logged_once(autojump_clock, lines, monkeypatch, fault, why):
    monkeypatch.setattr(leases, "now", trio.current_time)
    async with (
        network() as members,
        open_kv(addresses(members), timeout=math.inf) as kv,
        kv.lock("renewed by a sibling", ttl=300),
        trio.open_nursery() as nursery,
    ):
        await trio.sleep(150)
        assert kv._client.siblings
        assert not lines()
        for member in members[:2]:
            getattr(member, fault)()
        nursery.start_soon(kv.put, "key", 0)
        await trio.sleep(60)
        for line, member in zip(lines(), members[:2], strict=True):
            assert line.startswith(f"lost the member at {member.address}: ")
            assert why in line
        for member in members:
            member.start()
            member.thaw()
        await trio.sleep(30)
        await warm(kv)
        assert lines() == [f"the member at {each.address} answers again" for each in members[:2]]
    assert not lines(), "closing is no outage"


async def test_a_member_that_is_down_from_the_start_is_logged_once(autojump_clock, lines):
    async with network() as members:
        members[0].stop()
        async with open_kv(addresses(members)) as kv:
            await warm(kv)
            await trio.sleep(60)
            assert lines() == [f"lost the member at {members[0].address}: connection refused"]
            members[0].start()
            await trio.sleep(2)
            await warm(kv)
            assert lines() == [f"the member at {members[0].address} answers again"]


async def test_r12_a_link_that_flaps_logs_little_but_its_last_state(autojump_clock, lines):
    async with network() as members, open_kv(addresses(members)) as kv:
        for _ in range(round(INTERVAL * 2)):
            await warm(kv)
            members[0].cut()
            await trio.sleep(0.4)
        members[0].stop()
        await trio.sleep(INTERVAL + 2)
        losses, returns = (logged := lines())[: BURST + 1], logged[BURST + 1 :]
        assert [line.split()[0] for line in losses] == ["lost"] * (BURST + 1)
        assert returns == [f"the member at {members[0].address} answers again"] * BURST


async def test_a_member_leaves_that_to_its_report_of_peers(autojump_clock, lines):
    async with network() as members, trio.open_nursery() as nursery:
        nursery.start_soon(Background(members[0].host, rng=Random(0)).run)
        await trio.sleep(2)
        members[1].stop()
        await trio.sleep(10)
        assert members[0].host.hooks.unreachable() == [members[1].identity.acceptor]
        assert not lines()
        nursery.cancel_scope.cancel()


@pytest.mark.processes
def test_a_command_prints_no_outage_even_if_it_logs():
    program = (
        "import logging, sys; from paxoskv._start import main;"
        "logging.basicConfig(level=logging.INFO); sys.argv[0] = 'paxoskv'; main()"
    )
    with sync.open_local_cluster(3) as cluster:
        cluster.stop(0)
        command = [sys.executable, "-c", program, "put", "a", "1", "--cluster"]
        done = subprocess.run([*command, ",".join(cluster.addresses)], capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize("silent", [2, 3])
async def test_the_error_suspects_a_proxy_if_no_member_greets(autojump_clock, silent):
    async with network() as members:
        for member in members[:silent]:
            member.freeze()
        async with open_kv(addresses(members)) as kv:
            with pytest.raises(Unavailable, match="did not greet") as raised:
                await kv.get("key")
    assert str(raised.value).count("a proxy") == (silent == 3)
    assert str(raised.value).count("did not greet") == silent
