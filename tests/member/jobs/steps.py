"""Steps that several tests of the background jobs take."""

from __future__ import annotations

import trio

from paxoskv import KV, leases
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from tests.support.network import STRANGER


async def deleted(kv: KV, key: str) -> float:
    """Wait until the latest version of a key is a tombstone, and return the time."""
    async for entry in kv.watch(key):
        if entry.deleted:
            break
    return trio.current_time()


def commit(key: str, ver: int, ttl: float | None) -> Commit:
    proposal = Proposal(ProposalId(STRANGER, ver + 1), leases.leased(encode_value(key), ttl))
    return Commit(Instance(key, ver), proposal.id, proposal)
