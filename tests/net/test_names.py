"""Clients and a name server that fails. Only the look-up and the connection itself are replaced."""

from __future__ import annotations

import math
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import pytest
import trio
from trio.testing import MockClock

from paxoskv import Entry, Unavailable, open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv.limits import CONNECT_TIMEOUT, RECONNECT_MAX
from paxoskv.net import names as _names
from paxoskv.net.names import FALLBACK_DELAY, LOOK_UP_INTERVAL, Endpoint, look_up
from paxoskv.status import cluster_status
from tests.support.network import Member, Network, in_memory

NAMES: Final = [Address(f"name{number}", 1) for number in range(3)]
GIVEN: Final = [*map(str, NAMES)]


class Environment:
    """Three members with names, and their name server.

    Attributes:
        records: the addresses of each name.
        latency: how many seconds a look-up takes.
        asked: how often each name was looked up.
        members: the acceptors.
        net: the network between all.
    """

    def __init__(self, net: Network, members: list[Member]) -> None:
        self.records = {f"name{number}": [f"ip{number}"] for number in range(3)}
        self.latency = 0.001
        self.asked: Counter[str] = Counter()
        self.members = members
        self.net = net

    async def resolve(self, name: bytes) -> list[Endpoint]:
        self.asked[name.decode()] += 1
        await trio.sleep(self.latency)
        if name.decode() not in self.records:
            raise socket.gaierror(socket.EAI_NONAME, "No such name")
        return [(0, each) for each in self.records[name.decode()]]

    def cut(self) -> None:
        for member in self.members:
            member.cut()


@asynccontextmanager
async def named() -> AsyncIterator[Environment]:
    async with in_memory() as net:
        identities = enumerate(new_cluster(NAMES))
        env = Environment(net, [net.run(each, at=Address(f"ip{n}", 1)) for n, each in identities])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("paxoskv.net.dial.look_up", look_up)
            patch.setattr(_names, "_in_thread", env.resolve)
            yield env


@pytest.mark.parametrize("latency", [0.001, 30.0], ids=["no such name", "silent"])
async def test_a_connected_client_needs_no_name_server(
    latency: float, autojump_clock: MockClock
) -> None:
    async with named() as env, open_kv(GIVEN, timeout=2 * FALLBACK_DELAY) as kv:
        await kv.put("foo", 0)
        env.records, env.latency = {}, latency
        for ver in range(1, 10):
            await trio.sleep(7)
            env.cut()
            assert await kv.put("foo", ver) == Entry("foo", ver, ver)
        for member in env.members:
            member.stop()
        with pytest.raises(Unavailable, match=r"look-up .*last known address: connection refused"):
            await kv.get("foo")


async def test_r10_a_new_client_does_not_use_old_addresses(autojump_clock: MockClock) -> None:
    """It could not tell if they belonged to another cluster by now."""
    async with named() as env:
        async with open_kv(GIVEN) as kv:
            await kv.put("foo", 0)
        env.records = {}
        await trio.sleep(2 * LOOK_UP_INTERVAL)
        async with open_kv(GIVEN) as kv:
            with pytest.raises(Unavailable, match="the look-up of its name failed: no such name"):
                await kv.get("foo")


async def test_wrong_acceptors_at_old_addresses_are_no_reason_to_give_up(
    autojump_clock: MockClock,
) -> None:
    async with named() as env, open_kv(GIVEN) as kv:
        await kv.put("foo", 0)
        await trio.sleep(2 * LOOK_UP_INTERVAL)
        env.records = {}
        strangers = [
            env.net.run(identity, at=Address(f"ip{number}", 1))
            for number, identity in enumerate(new_cluster(NAMES))
        ]
        env.cut()
        with pytest.raises(Unavailable, match="last known address: it belongs to cluster"):
            await kv.put("foo", 1)
        assert not any(each.requests for each in strangers)


@pytest.mark.parametrize("latency", [0.001, 3.0])
async def test_members_with_new_addresses_are_found_soon(
    latency: float, autojump_clock: MockClock
) -> None:
    timeout = latency + LOOK_UP_INTERVAL + RECONNECT_MAX + 2 * FALLBACK_DELAY
    async with named() as env, open_kv(GIVEN, timeout=timeout) as kv:
        await kv.put("foo", 0)
        env.latency = latency
        for number, member in enumerate(env.members):
            env.net.at[Address(f"new{number}", 1)] = env.net.at.pop(Address(f"ip{number}", 1))
            env.records[f"name{number}"] = [f"new{number}"]
            member.cut()
        assert await kv.put("foo", 1) == Entry("foo", 1, 1)


@pytest.mark.heavy
@pytest.mark.parametrize("known", [True, False])
async def test_r12_watchers_that_wait_for_members_share_few_look_ups(
    known: bool, autojump_clock: MockClock
) -> None:
    async def watch() -> None:
        async with open_kv(GIVEN, timeout=math.inf) as kv:
            await anext(kv.watch("foo"))

    async with named() as env, trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(watch)
        await trio.sleep(1)
        for member in env.members:
            member.stop()
        if not known:
            env.records = {}
        env.asked.clear()
        await trio.sleep(5 * LOOK_UP_INTERVAL)
        assert all(4 <= env.asked[name.host] <= 6 for name in NAMES)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("hanging", [1, 2])
async def test_all_addresses_of_a_name_get_their_turn(
    hanging: int, autojump_clock: MockClock
) -> None:
    """The first ones accept connections, but never greet."""
    async with named() as env:
        env.records["all"] = [*[f"hangs{number}" for number in range(hanging)], "ip1"]
        env.members[0].freeze()
        for number in range(hanging):
            env.net.at[Address(f"hangs{number}", 1)] = env.members[0]
        async with open_kv(["all:1"], timeout=hanging * CONNECT_TIMEOUT + 0.5) as kv:
            await kv.put("foo", 0)
            await trio.sleep(1)
            env.cut()
            with trio.fail_after(CONNECT_TIMEOUT / 2):
                await kv.put("foo", "the address that has worked comes first")
            assert len(env.members[1].tried) == 2


async def test_r12_only_so_many_names_are_kept(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_names, "MAX_NAMES", 2)
    async with named() as env:
        for name in ("name0", "name1", "name0", "name2", "name0", "name1"):
            await look_up(name, allow_stale=True)
        assert env.asked == {"name0": 1, "name1": 2, "name2": 1}


async def test_the_status_waits_for_a_slow_name_server(autojump_clock: MockClock) -> None:
    async with named() as env:
        env.latency = 5.0
        del env.records["name2"]
        with trio.fail_after(env.latency + 2 * RECONNECT_MAX):
            status = await cluster_status(GIVEN, 20)
        failed = "the look-up of its name failed: no such name"
        assert [each.problem for each in status.acceptors] == ["", "", failed]
