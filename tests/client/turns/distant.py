"""Clients at a distance from the members."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from paxoskv import KV, open_kv
from tests.support.network import Member


@asynccontextmanager
async def clients(
    members: list[Member], distances: Sequence[float], **options: Any
) -> AsyncIterator[list[KV]]:
    """Open a client at each one-way distance. Each next member is a little further away."""
    async with AsyncExitStack() as stack:
        opened = []
        for distance in distances:
            kv = await stack.enter_async_context(open_kv([m.address for m in members], **options))
            for number, member in enumerate(members):
                member.set_distance(kv, distance * (1 + number / 20))
            opened.append(kv)
        yield opened
