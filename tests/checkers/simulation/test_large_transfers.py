"""A client on a slow network keeps its leases, whatever it transfers meanwhile."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from paxoskv import KV, LeaseLost, Unavailable
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import Client
from paxoskv.limits import MIB

from . import disk, seams
from .contention import WARM_UP, World, run

KEYS = [f"large/{number}" for number in range(3)]
VALUE = bytes(80_000)
SPEED = 20_000
"""Bytes per second, so that each value takes 4 s."""

TTL = 2

Transfer = Callable[[KV], Awaitable[object]]


@pytest.fixture(autouse=True)
def large_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "FILE_BYTES", 2 * MIB)
    monkeypatch.setattr(seams, "MAX_RECORD_BYTES", MIB // 2)


async def mirror(kv: KV) -> None:
    async with kv.mirror("large/"):
        pass


async def keep(kv: KV, key: str) -> None:
    async with kv.keep(f"kept/{key}", "small", ttl=60) as held:
        await held.set(VALUE)


TRANSFERS: dict[str, Transfer] = {
    "get_many": lambda kv: kv.get_many(KEYS),
    "gets": lambda kv: map_concurrently(kv.get, KEYS),
    "sets": lambda kv: map_concurrently(lambda key: kv.set(key, 1, VALUE), KEYS),
    "watches": lambda kv: map_concurrently(lambda key: anext(kv.watch(key)), KEYS),
    "mirrors": lambda kv: map_concurrently(mirror, [kv] * 2),
    "kept values": lambda kv: map_concurrently(partial(keep, kv), KEYS),
}


async def hold_during(transfer: Transfer, world: World) -> str:
    """Hold each kind of lease during a transfer that times out, and return the timeout's text."""
    await trio.sleep(WARM_UP)
    async with world.client("writer", 0, namespace="app/") as writer:
        for key in KEYS:
            await writer.put(key, VALUE)
    world.network.speeds["holder"] = SPEED
    async with (
        world.client("holder", 0.01, timeout=3) as kv,
        kv.namespaced("app/").lock("lock", ttl=TTL),
        kv.semaphore("semaphore", 2, ttl=TTL),
        kv.keep("kept", 1, ttl=TTL),
    ):
        with pytest.raises(Unavailable) as caught:
            await transfer(kv.namespaced("app/"))
    async with world.client("next", 0) as other, other.lock("app/lock", wait=0):
        return str(caught.value)


@pytest.mark.heavy
@pytest.mark.parametrize("name", TRANSFERS)
def test_no_lease_is_lost_and_no_member_is_blamed(name: str) -> None:
    timeout = run(0, partial(hold_during, TRANSFERS[name]))
    assert "busy with its own large transfers" in timeout
    assert not timeout.startswith("not done"), "it names the call first"
    assert "silent" not in timeout


@pytest.mark.release
@pytest.mark.parametrize("name", TRANSFERS)
def test_on_shared_connections_the_lease_would_be_lost(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Client, "open_sibling", lambda self: self)
    with pytest.raises(LeaseLost, match=r"not renewed in time: .* its own large transfers"):
        run(0, partial(hold_during, TRANSFERS[name]))
