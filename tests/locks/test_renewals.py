"""The connections on which leases are renewed, and what a loss says about its cause."""

from __future__ import annotations

import math
import pickle
import re
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, LeaseLost, LockTimeout, leases, open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv.paxos.requests import ACCEPT, KIND
from tests.support.expiring import expiring
from tests.support.network import in_memory, network, refused


@pytest.fixture(autouse=True)
def simulated_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "now", trio.current_time)


async def test_only_a_client_that_renews_has_a_second_connection(autojump_clock: MockClock) -> None:
    async with network() as members, open_kv([members[0].address]) as kv:
        async with kv.lock("brief"):
            await trio.sleep(1)
        assert [len(each.tried) for each in members] == [1, 1, 1]
        async with kv.lock("long"), kv.namespaced("view/").keep("kept", 1):
            attempts = kv.attempts
            await trio.sleep(11)
            assert kv.attempts == attempts + 2 * 3
        assert [len(each.tried) for each in members] == [2, 2, 2]


async def test_r5_both_connections_draw_from_the_same_counters(autojump_clock: MockClock) -> None:
    async with network() as members, open_kv([members[0].address], fast=False) as kv:
        async with kv.lock("lock"):
            for number in range(5):
                await kv.put("data", number)
                await trio.sleep(3)
        frames = members[0].frames
        assert len({each.client for each in frames}) == 1
        assert len({each.number for each in frames}) == len(frames)
        accepts = [each for each in members[0].requests if each[KIND] == ACCEPT]
        assert len({n for _, _, _, (n, _), *_ in accepts}) == len(accepts) > 10


@pytest.mark.heavy
@pytest.mark.parametrize("ttl", [1, 10])
@pytest.mark.parametrize("how", ["refused", "never greeted"])
async def test_a_lease_needs_no_new_connection(
    autojump_clock: MockClock, how: str, ttl: float
) -> None:
    async def refuse() -> None:
        raise refused()

    async with (
        network() as members,
        open_kv([members[0].address], timeout=math.inf) as kv,
        kv.keep("kept", 1, ttl=ttl) as held,
    ):
        for member in members:
            if how == "refused":
                member.connect = refuse
            else:
                member.serve = lambda _: trio.Event().wait()
        await held.set(2)
        await trio.sleep(20)
        assert not held.lost


async def test_r12_an_old_connection_does_not_end_the_backoff_of_the_other(
    autojump_clock: MockClock,
) -> None:
    """The client loses one member, its sibling loses another, and neither can reconnect."""

    async def serve_for_5_s(serve: Callable[..., Awaitable[object]], stream: object) -> None:
        with trio.move_on_after(5):
            await serve(stream)

    async def refuse() -> None:
        attempts.append(trio.current_time())
        await trio.sleep(0.001)
        raise refused()

    attempts: list[float] = []
    async with network() as (first, second, _):
        usual, first.serve = first.serve, partial(serve_for_5_s, first.serve)
        async with open_kv([first.address]) as kv:
            await trio.sleep(1)
            first.serve, second.serve = usual, partial(serve_for_5_s, second.serve)
            async with kv.lock("lock", ttl=1):
                await trio.sleep(1)
            first.connect = second.connect = refuse
            await trio.sleep(7)
    assert 2 < len(attempts) < 50


async def test_renewals_find_members_behind_mapped_ports(autojump_clock: MockClock) -> None:
    identities = new_cluster([Address("inside", port) for port in (1, 2, 3)])
    async with in_memory() as net:
        members = [net.run(each, at=Address("outside", each.address.port)) for each in identities]
        async with open_kv(["outside:1", "outside:2", "outside:3"]) as kv, kv.lock("lock"):
            await trio.sleep(1)
            before = [len(each.tried) for each in members]
            await trio.sleep(10)
            assert [len(each.tried) - 1 for each in members] == before


async def loss_after(kv: KV, fault: Callable[[], Awaitable[object]]) -> str:
    with pytest.raises(LeaseLost) as caught:  # noqa: PT012
        async with kv.lock("foo"):
            await trio.sleep(4)
            await fault()
            await trio.sleep(60)
    error = pickle.loads(pickle.dumps(caught.value))
    assert error.args == ("the lock 'foo'",)
    assert str(error) == f"the lock 'foo' was lost before the end of its block: {error.reason}"
    return error.reason


@pytest.mark.parametrize("timeout", [1, math.inf])
@pytest.mark.parametrize(
    ("how", "why"), [("stop", "connection refused"), ("freeze", "greet|silent")]
)
async def test_a_loss_names_the_members_that_failed(
    autojump_clock: MockClock, how: str, why: str, timeout: float
) -> None:
    async def fail() -> None:
        for member in members[1:]:
            getattr(member, how)()

    async with expiring(timeout=timeout) as (members, kv):
        reason = await loss_after(kv, fail)
    assert reason.startswith("it was not renewed in time: ")
    assert [each.address in reason for each in members] == [False, True, True]
    assert re.search(why, reason)


async def test_a_loss_names_a_pause_or_another_write(autojump_clock: MockClock) -> None:
    async def pause() -> None:
        autojump_clock.jump(20)

    async with expiring() as (_, kv):
        assert "replaced or deleted" in await loss_after(kv, lambda: kv.delete("foo"))
        assert "this process was paused" in await loss_after(kv, pause)


async def test_a_full_semaphore_is_not_called_a_lock(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv), kv.semaphore("s", 2), kv.semaphore("s", 2):
        with pytest.raises(LockTimeout, match=r"semaphore 's' for 1 s; .* 's/0' to 's/1'"):
            await kv.semaphore("s", 2, wait=1).acquisition().acquire()
