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
from tests.rights.clusters import certified, enforce_rights
from tests.support.network import SITE, STRANGER, network

TRIP = 0.02
"""The round trip of a distant client, in seconds, which dwarfs that of a near one."""

# For how many round trips a client of two keys has run when the members get these requests.
STAGED, VALIDATED, COMMITTED, FINISHED = 2, 3, 4, 5


class Cluster:
    """Three members, which enforce rights, and a near client ``kv`` that has all of them."""

    def __init__(self, members, nursery):
        self.members, self._nursery = members, nursery

    async def client(self, *, is_far=True, trip=TRIP, rights=None, site="", **options):
        async def stay_open(task_status):
            SITE.set(site)
            async with open_kv(addresses(self.members), **options) as kv:
                task_status.started(kv)
                await trio.sleep_forever()

        with certified(lambda: rights):
            kv = await self._nursery.start(stay_open)
        for member in self.members if is_far else ():
            member.set_distance(kv, (trip - member.delay) / 2)
        await warm(kv if rights is None else kv.namespaced([*rights.read, *rights.write][0]))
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

    async def abort(self, far, writes):
        """Let a distant client stage some writes, lose to a rival, and then write nothing."""
        runs = []

        def plan(_):
            runs.append(None)
            if len(runs) > 1:
                return None
            nursery.start_soon(self.kv.add, "compared")
            return writes

        await trio.sleep(2)  # a client would queue for a key that it has just lost
        before = await self.kv.latest(min(writes))
        async with trio.open_nursery() as nursery:
            await far.transact([*writes, "compared"], plan)
        assert (await self.kv.latest(min(writes))).ver == (before.ver if before else -1) + 2


@asynccontextmanager
async def cluster(n=3, *, has_transacted=True):
    """Run a cluster. Its first transaction has set "a" to 10 and "b" to 0, unless it has none."""
    with pytest.MonkeyPatch.context() as patch, unwrapped():
        patch.setattr(leases, "now", trio.current_time)
        async with network(n) as members, trio.open_nursery() as jobs:
            for number, member in enumerate(members):
                enforce_rights(member)
                jobs.start_soon(Background(member.host, [expire, settle], Random(number)).run)
            scene = Cluster(members, jobs)
            scene.kv = await scene.client(is_far=False)
            if has_transacted:
                await write(scene.kv, {"a": 10, "b": 0})
                await trio.sleep(0.1)
            yield scene
            jobs.cancel_scope.cancel()


def keep_records_apart(monkeypatch):
    """Let no two transactions draw the same slot, as two of twenty do in one of 22 runs."""
    monkeypatch.setattr("paxoskv.transactions._transaction.RECORD_SLOTS", 2**60)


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
