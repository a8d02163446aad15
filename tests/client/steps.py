"""Steps that several tests of the client take."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
from zlib import crc32

import trio

from paxoskv import KV
from paxoskv.wire.messages import Turn
from tests.support.network import ROUND_TRIP, Member


async def trips(call: Callable[..., Awaitable[Any]], *args: Any) -> float:
    """Return how many round trips a call takes."""
    began = trio.current_time()
    await call(*args)
    return round((trio.current_time() - began) / ROUND_TRIP, 3)


def addresses(members: list[Member]) -> list[str]:
    return [member.address for member in members]


async def warm(kv: KV) -> None:
    """Let a client connect to all members, and show that it may count on them."""
    await kv.get("warm")
    await trio.sleep(0.1)
    await kv.get("warm")


def coordinator_of(members: list[Member], key: str) -> Member:
    """Return the acceptor that keeps the queue for a key."""
    by_id = sorted(members, key=lambda member: member.identity.acceptor)
    return by_id[crc32(key.encode()) % len(members)]


async def meet_a_stranger(kv: KV, coordinator: Member) -> None:
    """Give a stranger the turn for "foo", and let a client notice, so that its next put queues."""
    await kv.put("foo", 0)
    await coordinator.ask(Turn("foo"))
    await kv.put("foo", 1)
