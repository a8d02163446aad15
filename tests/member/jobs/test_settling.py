"""Acceptors finish versions whose writers are lost, so that all hear what is chosen there."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, Entry, open_kv
from paxoskv.leases import leased
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.settling import SETTLE_INTERVAL, settle
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Ballot,
    Instance,
    Prepare,
    Proposal,
    ProposalId,
    Refusal,
    Voted,
)
from paxoskv.paxos.requests import ACCEPT, PREPARE
from paxoskv.values import encode_value
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import encode_requests
from paxoskv.wire.greeting import encode_hello
from tests.support.network import STRANGER, Member, network

LOST = Proposal(ProposalId(STRANGER, 1), encode_value("lost"))
VOTE = Accept(Instance("foo", 1), FAST, LOST)
HIGHER = Ballot(7, STRANGER)
IN_TIME = 3 * SETTLE_INTERVAL


async def follow(kv: KV) -> None:
    """Watch the key all the time. Otherwise nobody cares what becomes of the votes."""
    async for _ in kv.watch("foo"):
        pass


def clients(members: list[Member]) -> set[bytes]:
    """Return who has asked the members something. Each acceptor settles by a client of its own."""
    return {frame.client for member in members for frame in member.frames}


def prepares(members: list[Member]) -> int:
    return sum(request[0] == PREPARE for member in members for request in member.requests)


@asynccontextmanager
async def settling(n: int) -> AsyncIterator[tuple[list[Member], KV, AsyncIterator[Entry]]]:
    """Run a cluster that settles, with a client, and a watch that has shown the only version."""
    async with network(n) as members, open_kv([members[0].address], timeout=1000) as kv:
        await kv.put("foo", "first")
        await trio.sleep(1)
        watch = kv.watch("foo")
        await anext(watch)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, kv)
            for member in members:
                nursery.start_soon(Background(member.host, [settle]).run)
            yield members, kv, watch
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("away", [None, 0, 1, 2])
async def test_who_watches_learns_what_a_lost_writer_has_written(
    autojump_clock: MockClock, away: int | None
) -> None:
    async with settling(3) as (members, _, watch):
        for member in members:
            await member.ask(VOTE)
        if away is not None:
            members[away].stop()
        with trio.fail_after(IN_TIME):
            assert await anext(watch) == Entry("foo", 1, "lost")
        await trio.sleep(IN_TIME)
        assert all([await each.knows("foo", 1) for each in members if each != members[away or 0]])


async def test_a_later_vote_for_a_lower_version_does_not_hide_the_higher_one(
    autojump_clock: MockClock,
) -> None:
    async with settling(1) as ((member,), _, watch):
        await trio.sleep(0.1)  # the watchers have read the key, and only wait
        await member.ask(VOTE._replace(instance=Instance("foo", 2)), VOTE)
        with trio.fail_after(IN_TIME):
            while (await anext(watch)).ver < 2:
                pass


async def test_a_vote_that_was_on_its_way_cannot_make_it_chosen_later(
    autojump_clock: MockClock,
) -> None:
    async with settling(5) as (members, kv, _):
        await members[0].ask(VOTE)
        await trio.sleep(IN_TIME)
        late = [(await member.ask(VOTE))[0] for member in members[1:]]
        assert sum(isinstance(reply, Refusal) for reply in late) >= 3
        await kv.put("foo", "next")
        assert (await kv.history("foo"))[-1].val == "next"


async def test_what_is_settled_is_settled_once(autojump_clock: MockClock) -> None:
    async with settling(3) as (members, _, _):
        assert isinstance((await members[0].ask(VOTE))[0], Voted)
        await trio.sleep(IN_TIME)
        before = prepares(members)
        await trio.sleep(100)
        assert prepares(members) == before > 0


async def test_without_a_quorum_it_tries_again(autojump_clock: MockClock) -> None:
    async with settling(3) as (members, _, watch):
        for member in members:
            await member.ask(VOTE)
        members[1].stop()
        members[2].stop()
        await trio.sleep(60)
        members[1].start()
        with trio.fail_after(10):
            assert (await anext(watch)).val == "lost"


async def test_what_writers_finish_themselves_is_left_alone(autojump_clock: MockClock) -> None:
    async with settling(3) as (members, kv, _):
        members[2].stop()  # so all writes need phase 1
        for val in range(10):
            await kv.put("foo", val)
            await trio.sleep(0.3)
        await trio.sleep(IN_TIME)
        assert len(clients(members)) == 1


async def test_what_matters_to_nobody_is_left_alone(autojump_clock: MockClock) -> None:
    """So whoever tries Paxos by hand is not disturbed."""
    async with settling(3) as (members, _, _):
        before = clients(members)
        await members[0].ask(VOTE._replace(instance=Instance("bar", 0)))
        await trio.sleep(IN_TIME)
        assert clients(members) - {STRANGER} == before
        expires = LOST._replace(value=leased(b"", 1.0))
        await members[0].ask(VOTE._replace(instance=Instance("bar", 1), proposal=expires))
        await trio.sleep(IN_TIME)
        assert clients(members) - {STRANGER} > before


async def test_a_vote_is_settled_also_if_only_the_rest_of_its_frame_was_chosen(
    autojump_clock: MockClock,
) -> None:
    """The writer was lost while it went on alone with one version of a frame."""
    prepare = to_array(Prepare(VOTE.instance, HIGHER), STRANGER)
    alone = to_array(VOTE._replace(ballot=HIGHER), STRANGER)
    other = ACCEPT, "bar", 0, 0, None, 2, b"", False
    async with settling(3) as (members, _, watch):
        for member in members[:2]:
            with await member.connect() as stream:
                await stream.receive()
                await stream.send_all(
                    encode_hello(STRANGER) + encode_requests(0, [prepare, alone, other])
                )
                await stream.receive()
                await stream.send_all(encode_requests(1, [], [[0, 1]]))
                await stream.receive()
            assert await member.knows("bar", 0)
        with trio.fail_after(IN_TIME):
            assert (await anext(watch)).val == "lost"
