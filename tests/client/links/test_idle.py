"""An idle timeout spares a transfer that is advancing, and nothing else."""

from __future__ import annotations

import pytest
import trio

from paxoskv import Unavailable, open_kv
from paxoskv.client.links._connection import SLOWEST_LINK
from paxoskv.client.links.idle import IdleTimeout
from paxoskv.limits import KIB
from paxoskv.paxos.messages import END, FAST, Accept, Find, Instance
from paxoskv.values import encode_value
from tests.support.network import network

LARGE = bytes(400 * KIB)
SPEED = 100 * KIB
IDLE = IdleTimeout(2.0)


@pytest.mark.parametrize("timeout", [2.0, IDLE], ids=["ordinary", "idle"])
@pytest.mark.parametrize("direction", ["uplink", "downlink"])
async def test_only_an_idle_timeout_outlasts_a_transfer(autojump_clock, direction, timeout):
    async with network() as members, open_kv([members[0].address]) as writer:
        await writer.put("key", LARGE)
        for member in members:
            setattr(member, direction, SPEED)
        async with open_kv([members[0].address]) as kv:
            await kv.get("other")
            client = kv._client.with_timeout(timeout)
            try:
                if direction == "uplink":
                    await client.settle("new", 0, client.proposal(encode_value(LARGE)))
                else:
                    await client.find("key")
                problem = ""
            except Unavailable as error:
                problem = str(error)
            assert not problem if timeout is IDLE else "raise the timeout" in problem


async def test_r12_a_transfer_that_stops_times_out(autojump_clock):
    async with network() as members, open_kv([members[0].address]) as kv:
        await kv.put("key", LARGE)
        await trio.sleep(1)
        for member in members:
            member.downlink = SPEED
        began = trio.current_time()

        async def freeze():
            await trio.sleep(3)
            for member in members:
                member.freeze()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(freeze)
            with pytest.raises(Unavailable, match="within 2 s"):
                await kv._client.with_timeout(IDLE).find("key")
        assert trio.current_time() - began == pytest.approx(3 + IDLE, abs=0.2)


async def test_r12_a_member_whose_disk_hangs_is_not_awaited_forever(autojump_clock, monkeypatch):
    async def hang(*_):
        await trio.sleep_forever()

    async with network(1) as (member,), open_kv([member.address]) as kv:
        await kv.get("other")
        monkeypatch.setattr(member.host, "durable", hang)
        cluster, began = kv._client.cluster, trio.current_time()
        (link,) = cluster.links.values()
        accept = Accept(Instance("key", 0), FAST, kv._client.proposal(LARGE))
        with trio.fail_after(60):
            await cluster.ask(link, [accept], 0, timeout=IDLE)
        assert link.transferring
        assert trio.current_time() - began == pytest.approx(len(LARGE) / SLOWEST_LINK + IDLE, 0.1)


async def test_r12_a_transfer_that_keeps_starting_over_times_out(autojump_clock):
    async with network(1) as (member,), open_kv([member.address]) as kv:
        await kv.put("key", LARGE)
        member.downlink = SPEED
        (link,) = kv._client.cluster.links.values()

        async def cut():
            for _ in range(10):
                await trio.sleep(1.5)
                member.cut()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut)
            response = await kv._client.cluster.ask(link, [Find("key", END)], 0, timeout=IDLE)
            nursery.cancel_scope.cancel()
        assert not response.answered.is_set()
