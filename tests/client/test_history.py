"""``history`` reads consecutive versions together, and finds what single reads would."""

from __future__ import annotations

from random import Random

import pytest
import trio

from paxoskv import open_kv
from paxoskv._base.rights import Rights
from paxoskv.limits import DEFAULT_KEEP, MAX_BATCH_BYTES
from paxoskv.paxos.messages import FAST, Accept, Instance, Proposal, ProposalId
from paxoskv.paxos.requests import FIND
from paxoskv.values import encode_value
from tests.rights.clusters import guarded, limited
from tests.support.network import STRANGER, network
from tests.tiers import sample

from .steps import addresses, trips, warm


async def write(kv, values):
    for ver, val in values.items():
        await kv.set("key", ver, val)
    await trio.sleep(0.1)


async def leave_unfinished(members, ver):
    """Leave a vote on each of these members."""
    proposal = Proposal(ProposalId(STRANGER, ver + 1), encode_value(ver))
    for member in members:
        await member.ask(Accept(Instance("key", ver), FAST, proposal))


async def history(kv):
    entries = await kv.history("key")
    versions = [entry.ver for entry in entries]
    assert versions == sorted({*versions})
    return {entry.ver: entry.val for entry in entries}


@pytest.mark.no_lag
@pytest.mark.parametrize(
    ("keep", "written", "rounds"), [(16, 0, 1), (16, 1, 1), (16, 16, 3), (16, 40, 3), (300, 310, 8)]
)
async def test_small_versions_take_few_rounds(autojump_clock, keep, written, rounds):
    async with network(keep=keep) as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        await write(kv, {ver: ver for ver in range(written)})
        assert await trips(kv.history, "key") == rounds
        assert await history(kv) == {ver: ver for ver in range(written)[-keep:]}


@pytest.mark.parametrize("seed", sample(range(8), [0, 1]))
async def test_gaps_and_unfinished_writes(autojump_clock, seed):
    """With the third member down, two votes may be a choice, and one cannot."""
    rng = Random(seed)
    kinds = rng.choices(["chosen", "gap", "one vote", "two votes"], [8, 2, 1, 1], k=40)
    async with network(keep=100) as members, open_kv(addresses(members)) as kv:
        await write(kv, {ver: ver for ver, kind in enumerate(kinds) if kind == "chosen"})
        for ver, kind in enumerate(kinds):
            await leave_unfinished(members[: {"one vote": 1, "two votes": 2}.get(kind, 0)], ver)
        members[2].stop()
        expected = {ver: ver for ver, kind in enumerate(kinds) if kind in ("chosen", "two votes")}
        assert await history(kv) == expected


async def test_a_reader_has_the_members_finish_a_version(autojump_clock):
    async with guarded() as (members, kv), limited(members, Rights(read=("",))) as reader:
        await write(kv, {ver: ver for ver in range(10) if ver != 5})
        members[2].stop()
        await leave_unfinished(members[:2], 5)
        assert await history(reader) == {ver: ver for ver in range(10)}


async def test_large_values_are_asked_for_one_by_one(autojump_clock):
    """Each Compacted has the latest value too, so a request too many would be costly."""
    values = {ver: ver for ver in range(DEFAULT_KEEP + 3)} | {30: bytes(MAX_BATCH_BYTES)}
    async with network() as members, open_kv(addresses(members)) as kv:
        await write(kv, values)
        members[0].frames.clear()
        assert await history(kv) == dict([*values.items()][-DEFAULT_KEEP:])
        assert sum(each[0] == FIND for each in members[0].requests) == DEFAULT_KEEP + 1


@pytest.mark.heavy
async def test_large_values_below_small_ones_do_not_time_out_together(autojump_clock):
    values = {ver: bytes(MAX_BATCH_BYTES) if ver < 10 else ver for ver in range(DEFAULT_KEEP)}
    async with network(1) as (member,), open_kv([member.address]) as kv:
        await write(kv, values)
        member.downlink = MAX_BATCH_BYTES  # a second for each
        assert await history(kv) == values
