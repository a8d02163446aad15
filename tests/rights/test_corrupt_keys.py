"""A writer can corrupt its own keys. The members' jobs must still serve all other keys."""

from __future__ import annotations

from random import Random

import pytest
import trio

from paxoskv import leases, open_kv
from paxoskv._base.tasks import background_nursery
from paxoskv.limits import MAX_ROUND_CALLS
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.catchup import catch_up
from paxoskv.member.jobs.expiry import expire
from paxoskv.member.jobs.settling import settle
from paxoskv.paxos.eras import ballots_of
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Ballot,
    Commit,
    Instance,
    Prepare,
    Proposal,
    ProposalId,
)
from tests.support.network import STRANGER, network

LAST_BALLOT = Ballot(ballots_of(0)[-1], STRANGER)
CORRUPT = [f"billing/{number}" for number in range(MAX_ROUND_CALLS)]
LEASED = Proposal(ProposalId(STRANGER, 1), leases.leased(b"\x01", 0.1))


@pytest.fixture(autouse=True)
def _leases_on_trios_clock(monkeypatch):
    monkeypatch.setattr(leases, "now", trio.current_time)


async def test_other_values_expire_on_time(autojump_clock, caplog):
    async with network(1) as (member,), background_nursery() as nursery:
        await member.ask(
            Commit(Instance("billing/k", 0), LEASED.id, LEASED),
            Prepare(Instance("billing/k", 1), LAST_BALLOT),
        )
        nursery.start_soon(Background(member.host, [expire], Random(0)).run)
        async with open_kv([member.address]) as kv:
            for _ in range(3):
                await kv.put("other", 1, ttl=1)
                await trio.sleep(1.3)
                assert await kv.get("other") is None
        assert caplog.text.count("cannot expire 'billing/k': no ballot is left") == 1
        await trio.sleep(60)
        assert caplog.text.count("cannot expire 'billing/k'") == 2


async def test_other_votes_are_settled(autojump_clock):
    async with network() as members, background_nursery() as nursery:
        members[2].stop()
        for member in members[:2]:
            await member.ask(
                *[Accept(Instance(key, 0), FAST, LEASED) for key in (*CORRUPT, "other")],
                *[Prepare(Instance(key, 0), LAST_BALLOT) for key in CORRUPT],
            )
        nursery.start_soon(Background(members[0].host, [settle], Random(0)).run)
        await trio.sleep(4)
        assert await members[0].knows("other", 0)


async def test_catch_up_ends(autojump_clock):
    async with network() as (behind, *others), background_nursery() as nursery:
        for member in others:
            await member.ask(
                *[Accept(Instance(key, 0), FAST, LEASED) for key in CORRUPT[:2]],
                *[Prepare(Instance(key, 0), LAST_BALLOT) for key in CORRUPT[:2]],
                *[Commit(Instance(key, 1), LEASED.id, LEASED) for key in (CORRUPT[0], "other")],
            )
        await behind.ask(Commit(Instance(CORRUPT[1], 0), LEASED.id, None))
        nursery.start_soon(Background(behind.host, [catch_up], Random(0)).run)
        await trio.sleep(3)
        assert behind.host.hooks.is_caught_up()
        assert await behind.knows("other", 1)
        assert not behind.host.acceptor.missed
