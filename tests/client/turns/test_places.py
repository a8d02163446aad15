"""A place in the queue belongs to the client. What keeps one, and what a timeout there says."""

from __future__ import annotations

import re
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from paxoskv import Unavailable, VersionTaken, open_kv
from paxoskv.client.links.link import Link
from paxoskv.limits import MAX_TURN_TIME, TURN_TIME, TURN_TIMEOUT
from paxoskv.paxos.messages import FAST, Accept, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import encode_requests
from paxoskv.wire.greeting import encode_hello
from paxoskv.wire.messages import PASS, TURN, Pass, Turn
from tests.checkers.starvation import advice
from tests.client.steps import addresses, coordinator_of, meet_a_stranger, warm
from tests.client.together import together
from tests.support.network import ROUND_TRIP, network

from .distant import clients


@asynccontextmanager
async def blocked(distance=0.0, key="foo"):
    """Yield a client that must queue for a key behind a stranger's long turn, and the members."""
    async with network() as members, clients(members, [distance]) as (kv,):
        await warm(kv)
        coordinator = coordinator_of(members, key)
        await kv.put(key, 0)
        await coordinator.ask(Turn(key, round(1000 * MAX_TURN_TIME)))
        await kv.put(key, 1)  # the votes say that others wait
        await trio.sleep(2 * distance + ROUND_TRIP)  # for its Pass
        coordinator.frames.clear()
        yield kv, coordinator, members


def sent(member, kind):
    return [each for each in member.requests if each[0] == kind]


async def timing_out(write, kv, seconds):
    with suppress(Unavailable):
        return await write(kv.with_timeout(seconds))


async def cancelled(write, kv, seconds):
    with trio.move_on_after(seconds):
        return await write(kv)


WRITES = {
    "put": lambda kv: kv.put("foo", 2),
    "update": lambda kv: kv.update("foo", lambda old: old + 1),
    "set": lambda kv: kv.set("foo", 2, 2),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("giving_up", [timing_out, cancelled])
async def test_a_call_that_gives_up_leaves_its_place_to_the_next(autojump_clock, giving_up, write):
    async def queue_behind():
        await trio.sleep(0.01)
        await coordinator.ask(Turn("foo"), client=b"b" * 16)
        order.append("the stranger")

    async def unblock():
        await trio.sleep(0.11)
        await coordinator.ask(Pass("foo"))

    order = []
    async with blocked() as (kv, coordinator, _), trio.open_nursery() as nursery:
        nursery.start_soon(queue_behind)
        nursery.start_soon(unblock)
        while not await giving_up(WRITES[write], kv, 0.02):
            order.append("in vain")
        order.append("the client")
    assert order == ["in vain"] * 5 + ["the client", "the stranger"]
    assert len(sent(coordinator, TURN)) == 2


@pytest.mark.parametrize(("pause", "turns"), [(0.9 * TURN_TIME, 2), (1.1 * TURN_TIME, 5)])
async def test_the_measured_pause_says_whether_the_place_is_kept(autojump_clock, pause, turns):
    async with blocked() as (kv, coordinator, _):
        for _ in range(5):
            assert not await timing_out(WRITES["put"], kv, 0.02)
            await trio.sleep(2 * ROUND_TRIP)
            passes = len(sent(coordinator, PASS))
            await trio.sleep(pause - 2 * ROUND_TRIP)
        assert len(sent(coordinator, TURN)) == turns
        assert passes == (turns if pause > TURN_TIME else 1), "a sleeper leaves at once"


@pytest.mark.no_lag
@pytest.mark.parametrize("left", [0.01, 0.03, 0.04, 0.06])
async def test_a_write_begins_only_if_the_farthest_vote_can_come_in_time(autojump_clock, left):
    """In a steady queue, each turn may come equally late. No call would then ever succeed."""

    async def unblock():
        await trio.sleep(0.3 - left - 0.01)
        await coordinator.ask(Pass("foo"))

    async with blocked(0.01) as (kv, coordinator, members), trio.open_nursery() as nursery:
        next(each for each in members if each is not coordinator).set_distance(kv, 0.025)
        for _ in range(3):
            await kv.put("elsewhere", 0)
            await trio.sleep(0.03)
        nursery.start_soon(unblock)
        written = await timing_out(WRITES["put"], kv, 0.3)
        assert bool(written) == (left > 0.05)
        assert (written or await kv.put("foo", 2)).ver == 2, "the first call has written nothing"


@pytest.mark.no_lag
async def test_a_silent_member_does_not_shorten_the_wait_for_a_turn(autojump_clock, monkeypatch):
    async with blocked() as (kv, _, _):
        monkeypatch.setattr(Link, "waited", 60.0)
        began = trio.current_time()
        assert not await timing_out(WRITES["put"], kv, 0.3)
        assert trio.current_time() - began > 0.25


async def test_calls_that_are_too_short_for_a_probe_get_past_a_frozen_coordinator(autojump_clock):
    async with blocked() as (kv, coordinator, _):
        coordinator.freeze()
        with trio.fail_after(TURN_TIME):
            while not await timing_out(WRITES["put"], kv, 4 * ROUND_TRIP):
                pass


@pytest.mark.parametrize("is_frozen", [True, False], ids=["frozen", "healthy"])
async def test_short_calls_that_keep_no_place_skip_only_a_silent_coordinator(
    autojump_clock, is_frozen
):
    async with blocked() as (kv, coordinator, _):
        if is_frozen:
            coordinator.freeze()
        written = []
        for _ in range(3):
            written.append(await timing_out(WRITES["put"], kv, 4 * ROUND_TRIP))
            await trio.sleep(2 * TURN_TIME)
        assert any(written) == is_frozen
        assert is_frozen or all(frame.requests for frame in coordinator.frames)  # no probes


async def test_a_client_that_closes_gives_up_the_turn_that_it_has_kept(autojump_clock):
    async with network() as members:
        coordinator = coordinator_of(members, "foo")
        async with open_kv(addresses(members)) as kv:
            await meet_a_stranger(kv, coordinator)
            await kv.put("foo", 2)
            for _ in range(2):
                await trio.sleep(0.02)
                with pytest.raises(VersionTaken):
                    await kv.set("foo", 2, "too late")
            assert not kv._client.is_out_of_turn("foo")
            kv._client.close()
            with trio.fail_after(5 * ROUND_TRIP):
                await coordinator.ask(Turn("foo"), client=b"b" * 16)


# --- failures delay a key only briefly -------------------------------------------------------


async def compare_and_set(kv, seconds, write_meanwhile):
    seen = await kv.get("foo")
    await trio.sleep(seconds)
    await write_meanwhile()
    with suppress(VersionTaken):
        await kv.set("foo", seen.ver + 1, "mine")


async def update(kv, seconds, write_meanwhile):
    async def function(_):
        await trio.sleep(seconds)
        if losses:
            await losses.pop()()
        return encode_value("mine")

    losses = [write_meanwhile] * 3
    await kv._client.append("update", "foo", function)  # as for a function in another thread


@pytest.mark.parametrize("seconds", [0.9 * TURN_TIME, 0.3])
@pytest.mark.parametrize("attempt", [compare_and_set, update])
async def test_a_holder_that_dies_blocks_the_key_for_two_short_turns_at_most(
    autojump_clock, attempt, seconds
):
    """However often a caller has lost, and however long it works, it asks for no longer turn."""
    async with (
        network() as members,
        open_kv(addresses(members)) as kv,
        open_kv(addresses(members), courtesy=False) as rival,
    ):
        await together(partial(warm, kv), partial(warm, rival))
        await rival.put("foo", 0)
        for _ in range(6):
            await attempt(kv, seconds, partial(rival.put, "foo", "theirs"))
        lengths = [(*each, 0)[2] for each in sent(coordinator_of(members, "foo"), TURN)]
    assert len(lengths) > 3
    assert max(lengths) <= 2000 * TURN_TIME * (seconds < TURN_TIME)


async def test_a_queue_of_long_turns_has_stalled_when_two_have_expired(autojump_clock):
    """A frozen process in a distant region may have many clients in the queue."""
    async with blocked() as (kv, coordinator, _), trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(partial(coordinator.ask, Turn("foo", 400), client=b"%16d" % number))
        await trio.sleep(5 * ROUND_TRIP)
        await coordinator.ask(Pass("foo"))
        with trio.fail_after(2 * TURN_TIMEOUT):
            await kv.put("foo", 2)


async def test_a_near_standby_waits_for_the_accepts_of_a_distant_holder(autojump_clock):
    """The holder's Accept reaches the coordinator at once, and the other members after 100 ms."""

    async def write_slowly():
        await trio.sleep(0.05)
        await coordinator.ask(accept, client=holder)
        await trio.sleep(0.1)
        await together(*[partial(member.ask, accept, client=holder) for member in members])

    async def queue():
        request = to_array(Turn("foo", 1200, once=True), holder)
        with await coordinator.connect() as stream:  # `ask` expects no Standby before the answer
            await stream.send_all(encode_hello(holder) + encode_requests(0, [request], epoch=0))
            await trio.sleep(1)

    holder = b"h" * 16
    accept = Accept(Instance("foo", 2), FAST, Proposal(ProposalId(holder, 1), b"\x02"))
    async with blocked() as (kv, coordinator, members), trio.open_nursery() as nursery:
        nursery.start_soon(queue)
        await trio.sleep(5 * ROUND_TRIP)
        await coordinator.ask(Pass("foo"))
        nursery.start_soon(write_slowly)
        attempts = kv.attempts
        assert (await kv.put("foo", "next")).ver == 3
        assert kv.attempts == attempts + 1


# --- the error of a timeout ------------------------------------------------------------------

ADVICE = (
    r"within 0\.5 s: .*round trips of 2[01]\d\.\d ms, two writers of the key need a timeout of "
    r"0\.8\d s, and each further one adds 0\.4\d s"
)


@pytest.mark.parametrize("write", WRITES)
async def test_a_timeout_in_the_queue_says_which_timeout_the_key_needs(autojump_clock, write):
    async with blocked(distance=0.095) as (kv, _, _):
        with pytest.raises(Unavailable, match=ADVICE):
            await WRITES[write](kv.with_timeout(0.5))


@pytest.mark.parametrize("distance", [0.002, 0.05])
async def test_the_error_advises_the_timeout_that_the_checker_uses(autojump_clock, distance):
    async with blocked(distance) as (kv, _, _):
        with pytest.raises(Unavailable) as caught:
            await kv.with_timeout(0.5).put("foo", 2)
    millis, each = map(float, re.search(r"of (\S+) ms.* adds (\S+) s", str(caught.value)).groups())
    assert each == pytest.approx(advice.timeout(1, millis / 1000), rel=0.03)


async def test_a_timeout_in_the_turn_says_so_too(autojump_clock):
    def slowly(_):
        autojump_clock.jump(0.15)  # less than the wait for the turn, whoever coordinates
        return 2

    async with blocked(distance=0.095, key="f/oo") as (kv, coordinator, _):
        await coordinator.ask(Pass("f/oo"))
        with pytest.raises(Unavailable, match=ADVICE) as caught:
            await kv.namespaced("f/").with_timeout(0.5).update("oo", slowly)
        assert caught.value.maybe.key == "oo"
        assert "'oo'" in str(caught.value)


@pytest.mark.parametrize(("key", "timeout"), [("foo", 1), ("bar", ROUND_TRIP / 2)])
async def test_neither_a_long_timeout_nor_a_quiet_key_gets_that_advice(
    autojump_clock, key, timeout
):
    async with blocked() as (kv, _, _):
        with pytest.raises(Unavailable) as caught:
            await kv.with_timeout(timeout).put(key, 2)
        assert "two writers" not in str(caught.value)
