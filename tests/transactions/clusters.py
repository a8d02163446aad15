"""Members that end abandoned transactions, and clients that a test stops in mid-call."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest
import trio

from paxoskv import Put, Unavailable, leases, open_kv
from paxoskv._base.tasks import unwrapped
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.expiry import expire
from paxoskv.member.jobs.settling import settle
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from tests.client.steps import addresses, warm
from tests.support.network import STRANGER, network

TRIP = 0.02
"""The round trip of a distant client, in seconds, which dwarfs that of a near one."""

# For how many round trips a client of two keys has run when the members get these requests.
STAGED, VALIDATED, COMMITTED, FINISHED = 2, 3, 4, 5


class Cluster:
    """Three members, and a near client ``kv``. The cluster has had a transaction already."""

    def __init__(self, members, nursery):
        self.members, self._nursery = members, nursery

    async def client(self, *, is_far=True, **options):
        async def stay_open(task_status):
            async with open_kv(addresses(self.members), **options) as kv:
                task_status.started(kv)
                await trio.sleep_forever()

        kv = await self._nursery.start(stay_open)
        for member in self.members if is_far else ():
            member.set_distance(kv, (TRIP - member.delay) / 2)
        await warm(kv)
        return kv

    async def cut_off(self, kv, trips, call):
        """Cut a distant client off for good, just before the replies of a round trip arrive.

        Returns:
            The error of the call, which must time out; None if it has succeeded.
        """

        async def cut():
            await trio.sleep((trips - 0.25) * TRIP)
            for member in self.members:
                member.isolate(kv, math.inf)

        with unwrapped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cut)
                try:
                    await call
                except Unavailable as error:
                    return error
        return None


@asynccontextmanager
async def cluster(n=3):
    with pytest.MonkeyPatch.context() as patch, unwrapped():
        patch.setattr(leases, "now", trio.current_time)
        async with network(n) as members, trio.open_nursery() as jobs:
            for number, member in enumerate(members):
                jobs.start_soon(Background(member.host, [expire, settle], Random(number)).run)
            scene = Cluster(members, jobs)
            scene.kv = await scene.client(is_far=False)
            await write(scene.kv, {"a": 10, "b": 0})
            await trio.sleep(0.1)
            yield scene
            jobs.cancel_scope.cancel()


def write(kv, values):
    return kv.transact(values, lambda _: {key: Put(val) for key, val in values.items()})


def move(kv, source="a", target="b"):
    def plan(seen):
        return {source: Put(seen[source].val - 1), target: Put(seen[target].val + 1)}

    return kv.transact([source, target], plan)


async def keep_moving(kv, source="a", target="b"):
    while True:
        with suppress(Unavailable):
            await move(kv, source, target)


def chosen(key, ver, value):
    proposal = Proposal(ProposalId(STRANGER, ver + 1), value)
    return Commit(Instance(key, ver), proposal.id, proposal)


def vals(entries):
    return {key: entry.val for key, entry in entries.items()}


async def trips(call):
    """Return how many round trips a call of a distant client takes."""
    began = trio.current_time()
    await call
    return round((trio.current_time() - began) / TRIP)
