"""Watches: each newer entry of a key, at once, and nothing to lose.

Answers take one round trip on a mock clock. A client tells the acceptors what is chosen after
``COMMIT_DELAY``, if it has nothing else to say.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TypeAlias

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, Entry, ProtocolError, TooLarge, Unavailable, open_kv
from paxoskv._base.tasks import unwrapped
from paxoskv.client.rounds._commits import COMMIT_DELAY
from paxoskv.limits import MAX_WATCHES
from paxoskv.paxos.messages import FAST, Accept, Commit, Instance, Proposal, ProposalId
from paxoskv.paxos.requests import FIND
from paxoskv.values import encode_value
from paxoskv.wire.messages import FORGET, WATCH
from tests.support.network import ROUND_TRIP, STRANGER, Member, network

SOON = COMMIT_DELAY + 3 * ROUND_TRIP
TIMEOUT = 6.0

Watched: TypeAlias = tuple[list[Member], KV, KV]


@asynccontextmanager
async def watched() -> AsyncIterator[Watched]:
    """Run a cluster with two clients: one that watches, and one that has written ``foo``."""
    async with network() as members:
        addresses = [member.address for member in members]
        async with open_kv(addresses, timeout=TIMEOUT) as kv, open_kv(addresses) as other:
            await other.put("foo", 0)
            await trio.sleep(SOON)
            yield members, kv, other


async def during(
    watch: AsyncIterator[Entry], action: Callable[[], Awaitable[object]]
) -> tuple[Entry, float]:
    """Do something while a watch is awaited.

    Returns:
        The next entry, and how many seconds after the beginning of the action it came.
    """
    began = 0.0

    async def act() -> None:
        nonlocal began
        await trio.sleep(1)
        began = trio.current_time()
        await action()

    with unwrapped():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(act)
            entry = await anext(watch)
    return entry, trio.current_time() - began


def requests_of(member: Member, kind: int) -> list[object]:
    """Return the numbers of the frames in which a member was asked something of this kind."""
    return [frame.number for frame in member.frames for each in frame.requests if each[0] == kind]


async def test_an_update_that_may_free_a_lock_is_committed_without_delay(
    autojump_clock: MockClock,
) -> None:
    async with watched() as (_, kv, other):
        update = partial(other.update, "foo", lambda _: 1, ttl=10)
        entry, took = await during(kv.watch("foo", 0), update)
        assert entry.val == 1
        assert took < 2 * ROUND_TRIP + COMMIT_DELAY / 2


async def test_the_present_entry_comes_first_then_each_newer_one_at_once(
    autojump_clock: MockClock,
) -> None:
    async with watched() as (_, kv, other):
        watch = kv.watch("foo")
        assert await anext(watch) == Entry("foo", 0, 0)
        for val in (1, 2, 3):
            entry, took = await during(watch, partial(other.put, "foo", val))
            assert entry == Entry("foo", val, val)
            assert took <= SOON
        entry, _ = await during(watch, partial(other.delete, "foo"))
        assert entry == Entry("foo", 4, None, deleted=True)


async def test_of_a_new_key_the_first_entry_is_awaited(autojump_clock: MockClock) -> None:
    async with watched() as (_, kv, other):
        entry, took = await during(kv.watch("new"), partial(other.put, "new", "first"))
        assert entry == Entry("new", 0, "first")
        assert took <= SOON


async def test_after_a_version_only_newer_entries_come(autojump_clock: MockClock) -> None:
    async with watched() as (_, kv, other):
        await other.put("foo", 1)
        assert (await anext(kv.watch("foo", after=0))).ver == 1
        entry, _ = await during(kv.watch("foo", after=1), partial(other.put, "foo", 2))
        assert entry.ver == 2
        entry, _ = await during(kv.watch("foo", after=7), partial(other.set, "foo", 8, 8))
        assert entry.ver == 8


async def test_a_reader_that_is_slow_costs_nothing_and_gets_the_newest(
    autojump_clock: MockClock,
) -> None:
    async with watched() as (members, kv, other):
        watch = kv.watch("foo")
        await anext(watch)
        before = [len(member.frames) for member in members]
        await trio.sleep(1000)
        assert [len(member.frames) for member in members] == before
        for val in range(1, 6):
            await other.put("foo", val)
        await trio.sleep(SOON)
        assert (await anext(watch)).ver == 5


async def test_a_cancelled_wait_loses_nothing_and_the_acceptors_may_forget_it(
    autojump_clock: MockClock,
) -> None:
    async with watched() as (members, kv, other):
        watch = kv.watch("foo")
        await anext(watch)
        for _ in range(3):
            with trio.move_on_after(0.1):
                await anext(watch)
        await trio.sleep(SOON)
        for member in members:
            forgotten = [each[1] for each in member.requests if each[0] == FORGET]
            assert forgotten == requests_of(member, WATCH)
            assert len(forgotten) == 3
        await other.put("foo", 1)
        assert (await anext(watch)).ver == 1


async def test_tasks_that_share_a_watch_get_each_entry_once(autojump_clock: MockClock) -> None:
    seen: list[int] = []

    async def follow(watch: AsyncIterator[Entry]) -> None:
        async for entry in watch:
            seen.append(entry.ver)  # noqa: PERF401 - the loop never ends

    async with watched() as (_, kv, other), trio.open_nursery() as nursery:
        watch = kv.watch("foo")
        for _ in range(3):
            nursery.start_soon(follow, watch)
        for val in range(1, 5):
            await trio.sleep(SOON)
            await other.put("foo", val)
        await trio.sleep(SOON)
        nursery.cancel_scope.cancel()
    assert seen == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("index", [0, 1, 2])
async def test_entries_come_at_once_also_while_a_member_is_down(
    autojump_clock: MockClock, index: int
) -> None:
    async with watched() as (members, kv, other):
        watch = kv.watch("foo")
        await anext(watch)
        members[index].stop()
        await other.put("foo", 1)
        assert (await anext(watch)).ver == 1
        _, took = await during(watch, partial(other.put, "foo", 2))
        assert took <= SOON + 2 * ROUND_TRIP  # the write itself takes one more
        members[index].start()
        members[index - 1].cut()  # so all have connected again, with the watch under way
        _, took = await during(watch, partial(other.put, "foo", 3))
        assert took <= SOON + 2 * ROUND_TRIP


async def test_it_is_enough_that_one_acceptor_knows_what_is_chosen(
    autojump_clock: MockClock,
) -> None:
    new = Proposal(ProposalId(STRANGER, 1), encode_value("new"))
    async with watched() as (members, kv, _):
        watch = kv.watch("foo")
        await anext(watch)
        commit = Commit(Instance("foo", 1), new.id, new)
        entry, took = await during(watch, partial(members[2].ask, commit))
        assert entry == Entry("foo", 1, "new")
        assert took <= 2 * ROUND_TRIP


async def test_what_no_acceptor_was_notified_of_is_found_all_the_same(
    autojump_clock: MockClock,
) -> None:
    async def write_and_fail() -> None:
        with suppress(EOFError):
            async with open_kv([members[0].address]) as lost:
                await lost.put("foo", 1)
                raise EOFError  # so it tells no acceptor what is chosen

    async with watched() as (members, kv, _):
        watch = kv.watch("foo")
        await anext(watch)
        entry, took = await during(watch, write_and_fail)
        assert entry.ver == 1
        assert took <= TIMEOUT / 3 + SOON


async def test_what_votes_alone_do_not_show_is_finished(autojump_clock: MockClock) -> None:
    lost = Proposal(ProposalId(STRANGER, 1), encode_value("lost"))

    async def write_and_vanish() -> None:
        for member in members:
            await member.ask(Accept(Instance("foo", 1), FAST, lost))
        members[1].stop()  # now nobody can see whether it has voted

    async with watched() as (members, kv, _):
        watch = kv.watch("foo")
        await anext(watch)
        entry, took = await during(watch, write_and_vanish)
        assert entry == Entry("foo", 1, "lost")
        assert took <= 2 * TIMEOUT / 3 + SOON


async def test_without_a_quorum_it_raises_in_time_and_goes_on_later(
    autojump_clock: MockClock,
) -> None:
    async def stop() -> None:
        members[1].stop()
        members[2].stop()

    async with watched() as (members, kv, other):
        watch = kv.watch("foo")
        await anext(watch)
        began = trio.current_time()
        with pytest.raises(
            Unavailable, match="watch 'foo': not done within 6 s: it waited for a quorum; member1"
        ):
            await during(watch, stop)
        assert TIMEOUT * 2 / 3 <= trio.current_time() - began - 1 <= TIMEOUT
        members[1].start()
        await other.put("foo", 1)
        assert (await anext(watch)).ver == 1


async def test_if_acceptors_have_no_room_it_looks_now_and_then(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxoskv.member.acceptor.watches.MAX_WATCHES", 0)
    async with watched() as (members, kv, other):
        watch = kv.watch("foo")
        await anext(watch)
        with trio.move_on_after(100):
            await anext(watch)
        assert max(len(requests_of(member, WATCH)) for member in members) <= 100 / 2 + 1
        entry, took = await during(watch, partial(other.put, "foo", 1))
        assert entry.ver == 1
        assert took <= TIMEOUT / 3 + SOON


async def test_one_acceptor_without_room_delays_no_entry(autojump_clock: MockClock) -> None:
    async with watched() as (members, kv, other):
        members[0].host.watches.count = MAX_WATCHES
        entry, took = await during(kv.watch("foo", 0), partial(other.put, "foo", 1))
        assert entry.ver == 1
        assert took <= SOON


async def test_news_that_all_acceptors_report_costs_one_frame_for_each(
    autojump_clock: MockClock,
) -> None:
    async with watched() as (members, kv, other):
        members[2].delay = 10 * ROUND_TRIP
        watch = kv.watch("foo", 0)
        for val in range(1, 6):
            await during(watch, partial(other.put, "foo", val))
        await trio.sleep(1)
        for member in members:
            assert len(requests_of(member, WATCH)) == 5
            assert not requests_of(member, FORGET)


async def test_a_look_that_is_late_ends_no_watch_while_a_quorum_answers(
    autojump_clock: MockClock,
) -> None:
    """For a while, each answer takes longer than a look may, but not as long as a call may."""
    async with watched() as (members, kv, other), trio.open_nursery() as nursery:

        async def slow_down() -> None:
            for member in members:
                member.delay = 0.75 * TIMEOUT
            for _ in range(20):
                nursery.start_soon(kv.get, "bar")
                await trio.sleep(1)
            for member in members:
                member.delay = ROUND_TRIP
            await other.put("foo", 1)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("paxoskv.client.links._connection.SILENCE_TIMEOUT", 2 * TIMEOUT)
            patch.setattr("paxoskv.client.rounds.driver.MAX_OPEN_ROUNDS", 20)
            async with open_kv([members[0].address], timeout=TIMEOUT) as kv:
                entry, _ = await during(kv.watch("foo", 0), slow_down)
        assert entry.ver == 1


async def test_many_watches_share_the_rounds_in_which_they_look(autojump_clock: MockClock) -> None:
    async def follow(number: int) -> None:
        await trio.sleep(number / 1000)
        await anext(kv.watch(f"key {number}"))

    async with watched() as (members, kv, _), trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(follow, number)
        await trio.sleep(1)
        before = len(members[0].frames)
        await trio.sleep(5 * TIMEOUT / 3)
        frames = members[0].frames[before:]
        assert [len(frame.requests) for frame in frames] == [100] * 5
        assert {request[0] for frame in frames for request in frame.requests} == {FIND}
        nursery.cancel_scope.cancel()


async def test_it_ends_with_its_client(autojump_clock: MockClock) -> None:
    async def follow(watch: AsyncIterator[Entry]) -> None:
        with pytest.raises(trio.ClosedResourceError):
            await anext(watch)

    async with network() as members, trio.open_nursery() as nursery:
        async with open_kv([members[0].address]) as kv:
            watch = kv.watch("foo")
            nursery.start_soon(follow, watch)
            await trio.sleep(0.1)
            closed = trio.current_time()
        assert trio.current_time() - closed < 1
        await follow(watch)


async def test_an_entry_that_cannot_be_read_is_an_error_once(autojump_clock: MockClock) -> None:
    strange = Proposal(ProposalId(STRANGER, 1), b"\xff")
    async with watched() as (members, kv, other):
        watch = kv.watch("foo")
        await anext(watch)
        for member in members:
            await member.ask(Commit(Instance("foo", 1), strange.id, strange))
        with pytest.raises(ProtocolError, match="'foo' version 1"):
            await anext(watch)
        await other.put("foo", 2)
        assert (await anext(watch)).ver == 2


async def test_wrong_arguments_are_refused_at_the_call(autojump_clock: MockClock) -> None:
    async with watched() as (_, kv, _):
        for key, after, error in [
            (5, None, TypeError),
            ("", None, ValueError),
            ("k" * 2000, None, TooLarge),
            ("foo", "foo", TypeError),
            ("foo", -1, ValueError),
        ]:
            with pytest.raises(error):
                kv.watch(key, after)  # type: ignore[arg-type]


async def test_watches_of_one_key_share_their_question(autojump_clock: MockClock) -> None:
    seen: list[int] = []

    async def wait(seconds: float) -> None:
        with trio.move_on_after(seconds):
            seen.append((await anext(kv.watch("foo", 0))).ver)

    async with watched() as (members, kv, other), trio.open_nursery() as nursery:
        for seconds in (0.4, 1, 1):  # the one that has asked gives up
            nursery.start_soon(wait, seconds)
            await trio.sleep(0.15)
        await other.put("foo", 1)
        await trio.sleep(SOON)
        assert seen == [1, 1]
        assert len(requests_of(members[0], WATCH)) == 1


@pytest.mark.heavy
async def test_entries_come_at_once_after_all_members_were_down(autojump_clock: MockClock) -> None:
    async def restart() -> None:
        for member in members:
            member.stop()
        await trio.sleep(3)
        for member in members:
            member.start()
        async with open_kv([member.address for member in members]) as new:
            await new.put("foo", 1)

    async with watched() as (members, kv, _):
        for ver in range(8):  # the pauses are random
            _, took = await during(kv.watch("foo", ver), restart)
            assert took < 3.05
