"""Rounds: how many round trips calls need, what they share, and for whom they wait.

The clock is a mock, and an answer takes ``ROUND_TRIP``. So the time of a call counts round trips.
"""

from __future__ import annotations

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from paxoskv import Entry, Unavailable, open_kv
from paxoskv.client._version_cache import MAX_VERSION_CACHE_BYTES
from paxoskv.client.latency import MAX_BACKOFF
from paxoskv.client.rounds._commits import COMMIT_DELAY, MAX_PENDING_COMMITS
from paxoskv.limits import DEFAULT_KEEP, MAX_FRAME_REQUESTS, MAX_OPEN_ROUNDS, MAX_ROUND_CALLS
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Ballot,
    Chosen,
    Instance,
    Proposal,
    ProposalId,
    Read,
)
from paxoskv.paxos.requests import ACCEPT, COMMIT, FIND, PREPARE, READ
from tests.client.steps import addresses, trips, warm
from tests.client.together import together
from tests.support.network import ROUND_TRIP, STRANGER, network


async def test_how_many_round_trips_calls_take(autojump_clock: MockClock) -> None:
    async with (
        network() as members,
        open_kv(addresses(members)) as kv,
        open_kv(addresses(members)) as other,
    ):
        await warm(kv)
        await warm(other)
        for call, expected in [
            (partial(kv.get, "foo"), 1),
            (partial(kv.put, "foo", 1), 2),  # look up the latest version, and write
            (partial(kv.put, "foo", 2), 1),
            (partial(kv.update, "foo", str), 1),
            (partial(kv.get, "foo"), 1),
            (partial(kv.get, "foo", 0), 1),
            (partial(kv.delete, "foo"), 1),
            (partial(kv.delete, "foo"), 1),  # whether it is deleted still
            (partial(kv.put, "new", 1), 1),  # the last unknown key was new, so this one may be, too
            (partial(kv.update, "newer", str), 2),  # but an update must not bet
            (partial(kv.set, "set", 7, 1), 1),
            (partial(kv.propose, "set", 7, 1), 0),  # what is chosen never changes
            (partial(other.put, "its", 1), 2),
            *[(partial(other.put, "its", 2), 1)] * 5,
            (partial(kv.put, "its", 3), 3),  # a lost bet, and a look-up: the top is only a vote
            (partial(kv.put, "unknown", 1), 2),  # no bet after a lost one
            (partial(other.put, "foo", 1), 2),  # a lost bet, but the acceptors know the latest
            (partial(trio.sleep, 1), 1000),  # until all know that it is chosen
            (partial(kv.put, "foo", 1), 2),  # they show it, and it is the only one
        ]:
            assert await trips(call) == expected, call


async def test_without_ballot_0_a_write_takes_two_round_trips(autojump_clock: MockClock) -> None:
    async with network() as members, open_kv(addresses(members), fast=False) as kv:
        await kv.put("foo", 0)
        assert await trips(kv.put, "foo", 1) == await trips(kv.set, "set", 7, 1) == 2
        assert kv.attempts == 3


async def test_with_a_member_down_writes_share_two_rounds_and_one_commit_notice(
    autojump_clock: MockClock,
) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        members[2].stop()
        await trio.sleep(0.1)
        members[0].frames.clear()
        keys = "abc"
        took = await together(*[partial(trips, kv.set, key, 0, key) for key in keys])
        await trio.sleep(2 * COMMIT_DELAY)
        assert set(took) == {2}
        prepares, accepts, notice = members[0].frames
        assert [request[0] for request in prepares.requests] == [PREPARE] * len(keys)
        assert [request[0] for request in accepts.requests] == [ACCEPT] * len(keys)
        assert (notice.requests, notice.chosen) == ([], [[accepts.number]])
        assert all([await member.knows(key, 0) for member in members[:2] for key in keys])


async def test_r6_reads_write_nothing_and_known_values_are_not_sent_again(
    autojump_clock: MockClock,
) -> None:
    large = "x" * 100_000
    async with network() as members, open_kv(addresses(members)) as kv:
        await kv.put("foo", large)
        async with open_kv(addresses(members)) as other:
            await trio.sleep(1)
            for member in members:
                member.frames.clear()
            for known in (False, True, True):
                before = sum(member.answered for member in members)
                assert await other.get("foo") == Entry("foo", 0, large)
                sent = sum(member.answered for member in members) - before
                assert (sent < 1000) == known
            await other.get("foo", 0)
            await kv.get("none")
            assert [entry.ver async for entry in kv.scan()] == [0]
            assert all(
                {each[0] for each in member.requests} <= {FIND, READ, 5} for member in members
            )


@pytest.mark.heavy
async def test_r12_a_client_forgets_the_values_that_it_has_not_used_for_longest(
    autojump_clock: MockClock,
) -> None:
    """Then they are sent again."""
    size = 500_000
    async with network(1) as (member,), open_kv([member.address]) as kv:
        for number in range(MAX_VERSION_CACHE_BYTES // size + 2):
            await kv.put(f"{number}", b"x" * size)
            await kv.get("0")
            member.frames.clear()
        for key, known in (("0", True), (f"{number}", True), ("1", False)):
            before = member.answered
            await kv.get(key)
            assert (member.answered - before < size) == known


async def test_an_update_keeps_what_it_has_looked_up_though_the_cache_forgets_it(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []

    def increment(old: int | None) -> int:
        seen.append(old)
        if old != 2:
            monkeypatch.setattr("paxoskv.client._version_cache.VersionCache.known", lambda *_: None)
            raise ValueError("not the latest value")
        return old + 1

    async with network(1) as (member,), open_kv([member.address]) as kv:
        await kv.put("foo", 1)
        async with open_kv([member.address]) as other:
            await other.put("foo", 2)
        assert (await kv.update("foo", increment)).val == 3
    assert seen == [1, 2]


# --- what calls share --------------------------------------------------------------------------


async def test_r12_calls_share_rounds_of_limited_size(autojump_clock: MockClock) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        members[0].frames.clear()
        rounds = kv.rounds
        count = 3 * MAX_ROUND_CALLS + 5
        await together(*[partial(kv.set, f"{number}", 0, number) for number in range(count)])
        assert kv.rounds == rounds + 4
        assert kv.attempts == count
        assert max(len(frame.requests) for frame in members[0].frames) == MAX_ROUND_CALLS


async def test_calls_that_go_on_together_share_their_rounds_again_and_again(
    autojump_clock: MockClock,
) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:

        async def look_often(number: int) -> None:
            for _ in range(20):
                await kv.get(f"{number}")

        await warm(kv)
        rounds = kv.rounds
        await together(*[partial(look_often, number) for number in range(30)])
        assert kv.rounds == rounds + 20


async def test_if_one_of_many_is_refused_the_others_end_as_if_alone(
    autojump_clock: MockClock,
) -> None:
    async with (
        network() as members,
        open_kv(addresses(members)) as kv,
        open_kv(addresses(members)) as other,
    ):
        await warm(other)
        keys = [f"{number}" for number in range(20)]
        for key in keys:
            await kv.put(key, 0)
        assert await other.put("7", "other's") == Entry("7", 1, "other's")
        ended: dict[str, float] = {}

        async def put(key: str) -> Entry:
            entry = await kv.put(key, "mine")
            ended[key] = trio.current_time()
            return entry

        began = trio.current_time()
        entries = await together(*[partial(put, key) for key in keys])
        assert {entry.key: entry.ver for entry in entries} == {**dict.fromkeys(keys, 1), "7": 2}
        assert max(ended[key] for key in keys if key != "7") == pytest.approx(began + ROUND_TRIP)
        assert await kv.get("7", 1) == Entry("7", 1, "other's")


@pytest.mark.parametrize("sent", [False, True])
async def test_if_some_of_many_are_cancelled_the_others_end_as_if_alone(
    autojump_clock: MockClock, sent: bool
) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        done: list[Entry] = []

        async def write(key: str) -> None:
            done.append(await kv.set(key, 0, key))

        async with trio.open_nursery() as staying, trio.open_nursery() as going:
            for number in range(10):
                staying.start_soon(write, f"stays {number}")
                going.start_soon(write, f"goes {number}")
            if sent:
                await trio.sleep(ROUND_TRIP / 2)
            else:
                await trio.lowlevel.checkpoint()
            going.cancel_scope.cancel()
        assert sorted(entry.key for entry in done) == [f"stays {number}" for number in range(10)]
        for number in range(10):
            assert (await kv.get(f"goes {number}", 0) is not None) == sent
        await trio.sleep(2 * COMMIT_DELAY)
        for member in members:
            assert await member.knows("goes 1", 0) == sent, "it is chosen like the others"


# --- those who are late ------------------------------------------------------------------------


def fan_out_tasks() -> int:
    """Return how many tasks are waiting for the response of an acceptor."""
    tasks = [trio.lowlevel.current_root_task()]
    for task in tasks:
        assert task is not None
        tasks += [child for nursery in task.child_nurseries for child in nursery.child_tasks]
    return sum(task is not None and "client.fanout" in task.name for task in tasks)


@pytest.mark.parametrize("n", [3, 5])
async def test_the_nursery_of_a_round_is_cancelled_at_its_quorum(
    autojump_clock: MockClock, n: int
) -> None:
    async with network(n) as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        for member in members[: n // 2]:
            member.freeze()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kv.get, "foo")
            await trio.sleep(ROUND_TRIP / 2)
            assert fan_out_tasks() == n
        await trio.sleep(ROUND_TRIP / 10)
        assert fan_out_tasks() == 0, "the tasks of the frozen acceptors must be gone"


async def test_who_is_stopped_holds_up_writers_once_and_not_for_long(
    autojump_clock: MockClock,
) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        await kv.put("foo", 0)
        members[2].freeze()
        assert await trips(kv.put, "foo", 1) <= 18
        for _ in range(3):
            assert await trips(kv.put, "foo", 1) == 2
            assert await trips(kv.get, "foo") == 1
        members[2].thaw()
        await trio.sleep(0.1)
        assert await trips(kv.put, "foo", 1) <= 2
        assert await trips(kv.put, "foo", 1) == 1


async def test_who_is_killed_holds_up_nobody(autojump_clock: MockClock) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        members[2].freeze()  # so that it does not answer any more

        async def kill() -> None:
            await trio.sleep(ROUND_TRIP)
            members[2].stop()

        _, took = await together(kill, partial(trips, kv.set, "foo", 0, 1))
        assert took <= 4


async def test_r8_a_client_that_closes_gives_a_late_acceptor_a_moment(
    autojump_clock: MockClock,
) -> None:
    async with network() as members:
        async with open_kv(addresses(members)) as kv:
            await warm(kv)
            members[2].delay = 20 * ROUND_TRIP
            await kv.set("foo", 0, 1)
            closed = trio.current_time()
        assert trio.current_time() - closed == pytest.approx(members[2].delay)


async def test_a_vote_that_is_merely_slower_is_waited_for(autojump_clock: MockClock) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        members[2].delay = 5 * ROUND_TRIP
        for number in range(20):
            assert await trips(kv.set, f"{number}", 0, 1) == 5
            assert await trips(kv.get, f"{number}") == 1
        assert kv.attempts == 20


async def test_who_is_awaited_for_long_holds_up_no_other_calls(autojump_clock: MockClock) -> None:
    """Each put has one vote and one refusal. So it must wait for the third before it may go on."""
    async with network() as members, open_kv(addresses(members)) as kv:
        keys = [f"{number}" for number in range(2 * MAX_OPEN_ROUNDS)]
        await together(*[partial(kv.put, key, 0) for key in keys])
        await warm(kv)
        later = Proposal(ProposalId(STRANGER, 1), b"\1")
        await members[1].ask(
            *[Accept(Instance(key, 5), Ballot(1, STRANGER), later) for key in keys]
        )
        members[2].freeze()
        written = 0

        async def put(key: str) -> None:
            nonlocal written
            await kv.put(key, 1)
            written += 1

        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(put, key)
                await trio.sleep(ROUND_TRIP / 10)
            await trio.sleep(0.1)
            assert await trips(kv.get, "other") == 1
            assert not written
            members[2].thaw()


async def test_r7_a_put_that_cannot_tell_what_became_of_it_says_who_could_have(
    autojump_clock: MockClock,
) -> None:
    """It waits no longer than the longest pause, although it has more time."""
    async with network() as members, open_kv(addresses(members), timeout=60) as kv:
        await kv.put("foo", 0)
        await warm(kv)
        later = Proposal(ProposalId(STRANGER, 1), b"\1")
        await members[1].ask(Accept(Instance("foo", 5), Ballot(1, STRANGER), later))
        members[2].freeze()
        began = trio.current_time()
        with pytest.raises(Unavailable, match="later versions came about") as caught:
            await kv.put("foo", "mine")
        assert trio.current_time() - began < MAX_BACKOFF + 50 * ROUND_TRIP
        assert caught.value.maybe == Entry("foo", 1, "mine")
        assert members[2].address in str(caught.value)
        assert members[0].address not in str(caught.value)
        cause, absent, *_, advice = caught.value.reason.split("; ")
        assert cause == "put 'foo': later versions came about while version 1 was being written"
        assert absent.startswith(members[2].address), "the advice must not displace older words"
        assert advice == "a program can learn the outcome by calling settle soon"
        attempts = kv.attempts
        assert (await kv.put("foo", "next")).ver == 6, "it must begin behind what was found"
        assert kv.attempts == attempts + 1
        members[2].thaw()
        await trio.sleep(5)
        members[1].freeze()  # it has not voted, so a quorum with it could also rule the write out
        assert await kv.settle(caught.value) is True
        assert await kv.get("foo", 1) == caught.value.maybe


@pytest.mark.heavy
@pytest.mark.parametrize(("n", "far"), [(3, 1), (4, 2), (5, 2), (7, 3)])
async def test_r7_a_put_from_old_memory_waits_for_those_who_are_far_away(
    autojump_clock: MockClock, n: int, far: int
) -> None:
    """Only their replies show that the put has written nothing at the old version."""
    async with (
        network(n) as members,
        open_kv(addresses(members)) as old,
        open_kv(addresses(members)) as other,
    ):
        for member in members[n - far :]:
            member.delay = 0.05
        await warm(old)
        await warm(other)
        await old.put("foo", "first")
        for number in range(DEFAULT_KEEP + 4):
            await other.put("foo", number)
        await trio.sleep(1)  # until all have dropped what is old
        assert await old.put("foo", "mine") == Entry("foo", DEFAULT_KEEP + 5, "mine")


# --- what is chosen ------------------------------------------------------------------------------


@pytest.mark.parametrize("n", [1, 3, 5])
@pytest.mark.parametrize("fast", [True, False])
async def test_r8_soon_after_a_put_all_acceptors_know_what_is_chosen(
    autojump_clock: MockClock, n: int, fast: bool
) -> None:
    async with network(n) as members, open_kv(addresses(members), fast=fast) as kv:
        await warm(kv)
        await kv.put("foo", 1)
        assert not await members[0].knows("foo", 0)
        await trio.sleep(2 * COMMIT_DELAY)
        for member in members:
            assert await member.knows("foo", 0)


async def test_r8_what_was_refused_is_not_called_chosen_to_who_has_voted_for_it(
    autojump_clock: MockClock,
) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await together(*[partial(kv.put, key, 0) for key in "abc"])
        await warm(kv)
        theirs = Proposal(ProposalId(STRANGER, 1), b"\1")
        for member in members[:2]:
            await member.ask(Accept(Instance("b", 1), FAST, theirs, append=True))
        members[2].delay = 2 * ROUND_TRIP  # so that the others are the quorum
        entries = await together(*[partial(kv.put, key, "mine") for key in "abc"])
        assert [entry.ver for entry in entries] == [1, 2, 1]
        await trio.sleep(2 * COMMIT_DELAY)
        for member in members:
            assert await member.ask(Read(Instance("b", 1))) == [Chosen(theirs, 2)]


async def test_r8_after_the_client_has_closed_all_acceptors_know_what_is_chosen(
    autojump_clock: MockClock,
) -> None:
    async with network() as members:
        async with open_kv(addresses(members)) as kv:
            await kv.put("foo", 1)
            await kv.put("foo", 2)
            began = trio.current_time()
        assert trio.current_time() - began < 3 * ROUND_TRIP
        for member in members:
            assert await member.knows("foo", 1)


async def test_r8_what_is_chosen_travels_with_the_next_frame_in_a_few_bytes(
    autojump_clock: MockClock,
) -> None:
    async with network() as members, open_kv(addresses(members)) as kv:
        await warm(kv)
        members[0].frames.clear()
        for ver in range(5):
            await kv.set("foo", ver, ver)
        accepts = members[0].frames
        assert [frame.chosen for frame in accepts] == [
            [],
            *[[[frame.number]] for frame in accepts[:-1]],
        ]


@pytest.mark.slow
async def test_r8_r12_commits_that_cannot_be_sent_take_bounded_memory_and_harm_nothing(
    autojump_clock: MockClock,
) -> None:
    """Without the fast path, each write has a commit of its own."""
    async with network() as members, open_kv(addresses(members), fast=False) as kv:
        await warm(kv)
        members[2].stop()
        await kv.put("foo", 0)
        members[0].frames.clear()
        count = MAX_PENDING_COMMITS + 2 * MAX_ROUND_CALLS
        await together(*[partial(kv.set, f"{number}", 0, 0) for number in range(count)])
        await trio.sleep(1)
        assert max(len(frame.requests) for frame in members[0].frames) <= MAX_FRAME_REQUESTS
        kinds = [each[0] for each in members[0].requests]
        assert MAX_PENDING_COMMITS <= kinds.count(COMMIT) <= count + 1
        assert kinds.count(PREPARE) == kinds.count(ACCEPT) == count
        for number in range(0, count, 500):
            assert await kv.get(f"{number}") == Entry(f"{number}", 0, 0)
