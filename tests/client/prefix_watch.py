"""Follows a prefix watch in the background."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TypeAlias

import trio

from paxoskv import KV, Entry, open_kv
from paxoskv.client.rounds._commits import COMMIT_DELAY
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from tests.support.network import ROUND_TRIP, STRANGER, Member, network

SOON = COMMIT_DELAY + 0.002 + 4 * ROUND_TRIP

TIMEOUT = 6.0

FAR = 0.06  # the round trip to a member that is far away

Followed: TypeAlias = tuple[list[Member], KV, AsyncIterator[Entry]]


@asynccontextmanager
async def followed(n: int = 3) -> AsyncIterator[Followed]:
    """Run a cluster with some keys. Yield a client, and a watch by another one of ``a/``."""
    async with network(n) as members:
        addresses = [member.address for member in members]
        async with open_kv(addresses, timeout=TIMEOUT) as kv, open_kv(addresses) as other:
            for key in ("a/2", "a/1", "b", "a"):
                await other.put(key, key)
            await other.put("a/deleted", 0)
            await other.delete("a/deleted")
            yield members, other, kv.watch_prefix("a/")


async def rest(watch: AsyncIterator[Entry]) -> list[Entry]:
    """Return what comes without a wait of more than a second."""
    found = []
    while True:
        with trio.move_on_after(1) as waiting:
            found.append(await anext(watch))
        if waiting.cancelled_caught:
            return found


async def commit(members: list[Member], key: str, ver: int) -> None:
    """Tell only these members that a version is chosen."""
    proposal = Proposal(ProposalId(STRANGER, ver + 1), encode_value(ver))
    for member in members:
        await member.host.learn([Commit(Instance(key, ver), proposal.id, proposal)])
