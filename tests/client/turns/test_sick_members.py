"""A client's timers and turns stay right when it has measured little, or a member is sick."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from paxoskv import Compacted, VersionTaken
from paxoskv.client.turns.state import PATIENT, Pace, State, TurnState
from paxoskv.limits import DEFAULT_KEEP
from paxoskv.wire.messages import TURN, WATCH, Turn
from tests.checkers.starvation.mixes import Mix, Writer
from tests.checkers.starvation.named import MIXES, RACKS
from tests.checkers.starvation.run import check
from tests.checkers.starvation.sicknesses import Sickness
from tests.client.steps import coordinator_of, warm
from tests.support.network import network

from .distant import clients


def turns_at(member):
    return [Turn(*each[1:]) for each in member.requests if each[0] == TURN]


def place(kv, members, *round_trips):
    """Set the distances, in the order of the coordinators of "foo", and return that order."""
    by_id = sorted(members, key=lambda member: member.identity.acceptor)
    first = by_id.index(coordinator_of(members, "foo"))
    for member, seconds in zip(ring := by_id[first:] + by_id[:first], round_trips, strict=True):
        member.set_distance(kv, seconds / 2)
    return ring


async def test_a_client_that_has_only_lost_knows_its_distance(autojump_clock):
    async with network() as members, clients(members, [0, 0.075]) as (near, far):
        await near.put("foo", 0)
        await trio.sleep(1)
        with pytest.raises(VersionTaken):
            await far.set("foo", 0, 1)
        await far.put("foo", 1)
        (turn,) = [each for member in members for each in turns_at(member)]
        assert turn.millis >= 6 * 150


async def test_a_first_reply_that_has_stalled_is_no_distance(autojump_clock):
    async with network() as members, clients(members, [0, 1]) as (other, kv):
        await other.put("foo", 0)
        await trio.sleep(3)
        with pytest.raises(VersionTaken):
            await kv.set("foo", 0, 1)
        await trio.sleep(0.3)
        place(kv, members, 0, 0, 0)[0].freeze()
        with trio.fail_after(0.5):
            await kv.put("foo", 1)


async def test_a_waiter_whose_near_coordinator_dies_asks_for_a_longer_turn(autojump_clock):
    async with network() as members, clients(members, [0]) as (kv,), trio.open_nursery() as nursery:
        london, washington, _ = place(kv, members, 0.001, 0.076, 0.244)
        await warm(kv)
        await trio.sleep(1)
        await london.ask(Turn("foo", 2000))
        kv._client.mark_contended("foo")
        nursery.start_soon(kv.put, "foo", 1)
        await trio.sleep(0.5)
        london.stop()
        await trio.sleep(0.5)
        assert turns_at(london)[-1].millis < 500
        assert turns_at(washington)[0].millis >= 6 * 244


async def test_a_member_that_has_not_answered_yet_is_not_near(autojump_clock):
    async with network() as members, clients(members, [0]) as (kv,):
        london, *_ = place(kv, members, 0.001, 0.076, 0.244)
        await kv.get("foo")
        kv._client.mark_contended("foo")
        await kv.put("foo", 1)
        assert turns_at(london)[0].once


async def test_a_set_of_a_dropped_version_notices_writes_during_its_turn(autojump_clock):
    async with (
        network() as members,
        clients(members, [0.04]) as (kv,),
        clients(members, [0.002], courtesy=False) as (rival,),
        trio.open_nursery() as nursery,
    ):

        async def keep_writing():
            while True:
                await rival.put("foo", 0)

        nursery.start_soon(keep_writing)
        await warm(kv)
        await trio.sleep(0.01 * DEFAULT_KEEP)
        kv._client.mark_contended("foo")
        ver = 0
        for _ in range(4):
            with pytest.raises(Compacted):
                await kv.set("foo", ver, 1)
            ver += 2  # as a loop does that skips to a version, which is dropped while it waits
        nursery.cancel_scope.cancel()
        assert all(map(turns_at, members)), "it looks for the queue of its rival"


@pytest.mark.parametrize(
    ("reports", "looks"), [((1, 1, 1), True), ((6, 6), False), ((1, 1, 0, 1, 1), False)]
)
def test_a_winner_looks_only_for_a_second_queue_that_lasts(reports, looks):
    turn = TurnState()
    for now, votes in enumerate(reports):
        turn.become(State.QUEUED)
        turn.on_wait_ended(now, PATIENT, Pace(0.001))
        turn.become(State.IN_USE)
        for _ in range(votes):
            turn.on_second_queue()
    assert turn.is_bypassed == looks


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(3))
def test_a_client_that_also_asks_a_distant_member_keeps_its_near_turn_meanwhile(seed):
    mix = replace(MIXES["a slow writer is far from member 2"], coordinators=(2, 0, 1))
    assert check(mix, seed).longest < 8


def test_a_winner_that_has_looked_in_vain_waits_twice_as_long():
    turn, looks = TurnState(), []
    for now in range(1, 16):
        turn.on_wait_ended(now, PATIENT, Pace(0.001))
        turn.on_second_queue()
        if turn.is_bypassed:
            looks.append(now)
            turn.on_asked_all(has_moved=False)
    assert looks == [3, 9, 15]


@pytest.mark.heavy
def test_a_slow_disk_that_answers_reads_costs_little_more_than_a_dead_member():
    sick = MIXES["reads hide a slow disk"]
    dead = replace(sick, sickness=replace(sick.sickness, kind="dead"))
    assert check(sick, 0, writes=400).rate > 0.7 * check(dead, 0).rate


@pytest.mark.heavy
async def test_sets_keep_their_rate_in_the_queue_of_another_member(autojump_clock):
    """They may stay there after the coordinator was silent, and must follow the key there too."""

    async def compete(kv):
        ver = 0
        while True:
            try:
                ver = (await kv.set("foo", ver, id(kv))).ver + 1
                wins.append(ver)
            except (VersionTaken, Compacted) as error:
                ver = error.latest.ver + 1

    async def rate(after):
        await trio.sleep(after)
        wins.clear()
        await trio.sleep(1)
        return len(wins)

    wins = []
    async with (
        network() as members,
        clients(members, [0.005] * 6) as opened,
        trio.open_nursery() as nursery,
    ):
        for kv in opened:
            place(kv, members, 0.01, 0.01, 0.01)
            nursery.start_soon(compete, kv)
        before = await rate(0.5)
        for kv in opened:
            successor = place(kv, members, 0.01, 0.01, 0.01)[1].identity.acceptor
            kv._client._turns.contended["foo"].rivals_at = kv._client.cluster.links[successor]
        await trio.sleep(0.5)
        for member in members:
            member.frames.clear()
        assert await rate(0) > 0.87 * before > 50
        watched = [each for each in members if any(r[0] == WATCH for r in each.requests)]
        assert watched == [each for each in members if turns_at(each)]
        assert [each.identity.acceptor for each in watched] == [successor]
        nursery.cancel_scope.cancel()


@pytest.mark.heavy
def test_a_distant_holder_keeps_its_lock_when_the_coordinator_falls_silent():
    """A renewal must keep its place until the probe of the coordinator is overdue."""
    mix = Mix(
        (Writer("holder", (0.05,) * 3), *[Writer("trier", RACKS, wait=0.5)] * 2),
        spread=0.0,
        coordinators=(0, 1, 2),
        sickness=Sickness("frozen", 0, member=0, onset=0.5),
        lease="lock",
    )
    assert not check(mix, 0, writes=30).faults
