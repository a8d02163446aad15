"""Steps that the tests of purges take."""

from __future__ import annotations

from contextlib import asynccontextmanager
from random import Random

import trio

from paxoskv import (
    open_kv,
)
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.admin.decisions import latest_decision
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.expiry import expire
from paxoskv.paxos.messages import (
    PURGES,
    Ballot,
    Commit,
    Instance,
    Prepare,
    Proposal,
    ProposalId,
)
from paxoskv.paxos.purging import Freeze, judge
from paxoskv.values import encode_value
from tests.support.network import STRANGER

from .lettered import at, lettered_cluster

OLD = Proposal(ProposalId(STRANGER, 1), encode_value("old"))


@asynccontextmanager
async def running(*, enabled=True, timeout=5, with_jobs="abc"):
    """Run a cluster whose members end abandoned steps, with a client. "j/" has version 1."""
    async with (
        lettered_cluster() as nodes,
        open_kv(at("abc"), timeout=timeout) as kv,
        trio.open_nursery() as jobs,
    ):
        for letter in with_jobs:
            jobs.start_soon(Background(nodes[letter].host, [expire], Random(letter)).run)
        if enabled:
            assert await kv.purge("j/", enable=True) == 0
        yield nodes, kv
        jobs.cancel_scope.cancel()


async def bury(kv, *keys):
    await map_concurrently(lambda key: kv.put(key, "old"), keys)
    await map_concurrently(kv.delete, keys)


def stored(member):
    return [name for name, _ in member.host.acceptor.keys.after("", "") if name != PURGES]


def floor(member, key):
    return member.host.acceptor.keys.get(key).floor


async def write_ascending(nodes, letters, prefix, numbers, how_many):
    """Let some members learn new keys that follow all earlier ones."""
    names = [f"{prefix}{next(numbers):06}" for _ in range(how_many)]
    commits = [Commit(Instance(name, 2), OLD.id, OLD) for name in names]
    for letter in letters:
        await nodes[letter].host.ask(commits, nodes.epoch(letter))


async def promise(member, key, ver, n=1):
    await member.host.ask([Prepare(Instance(key, ver), Ballot(n, member.identity.acceptor))], 0)


async def freeze(nodes, kv, ver=9, millis=400):
    """Begin a step for "j/" by hand, and return what a coordinator would propose."""
    await trio.sleep(0.1)
    before = await latest_decision(kv._client)
    request = Freeze(before.step + 1, "j/", "j0", millis)
    listings = [(await each.ask(request))[0] for each in nodes.values()]
    return before._replace(step=request.step, purge=judge("j/", listings, ver)[0])
