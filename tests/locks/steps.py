"""Steps that several tests of locks take."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import trio

from paxoskv import KV, open_kv
from paxoskv.locks import Block, Held
from paxoskv.member.jobs.expiry import EXPIRY_INTERVAL
from tests.support.network import Member

SOON = 2 * EXPIRY_INTERVAL


@asynccontextmanager
async def clients(members: list[Member], n: int) -> AsyncIterator[list[KV]]:
    """Open more clients, as other processes would."""
    if n == 0:
        yield []
        return
    async with clients(members, n - 1) as others, open_kv([members[0].address]) as kv:
        yield [*others, kv]


def stop_two(members: list[Member]) -> None:
    for member in members[1:]:
        member.stop()


async def hold_for_ever(lock: AbstractAsyncContextManager[Held]) -> None:
    async with lock:
        await trio.sleep_forever()


async def hold(block: Block, seconds: float = 0) -> float:
    """Run a block, and return when it began."""
    async with block:
        began = trio.current_time()
        await trio.sleep(seconds)
    return began
