"""Keys that skip versions: ``set`` wins only above the latest one, and ``propose`` anywhere."""

from __future__ import annotations

import math
import pickle
from functools import partial

import pytest
import trio

from paxoskv import Compacted, Entry, open_kv
from paxoskv.paxos.messages import FAST, Accept, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from tests.support.network import ROUND_TRIP, STRANGER

from .outages import outage, outcome, timed_out, two_clients, versions
from .steps import addresses, warm

pytestmark = pytest.mark.no_lag

WRITES = {
    "set": lambda kv: kv.set("k", 4, "mine"),
    "ttl": lambda kv: kv.set("k", 4, "mine", ttl=600),
    "delete": lambda kv: kv.delete("k", 4),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
@pytest.mark.parametrize("seen", [None, 3, 9])
@pytest.mark.parametrize("pause", [0, 60])
@pytest.mark.parametrize("is_down", [False, True])
async def test_a_skipped_version_is_refused(autojump_clock, write, seen, pause, is_down):
    async with two_clients() as (members, kv, other):
        if is_down:
            members[2].stop()
        for ver in 3, 9:
            await other.set("k", ver, ver)
            if ver == seen:
                await kv.get("k")
        await trio.sleep(pause)
        with pytest.raises(Compacted, match="skipped") as caught:
            await write(kv)
        assert caught.value.latest == Entry("k", 9, 9)
        assert await versions(other, "k") == [3, 9]


async def test_the_error_for_a_skipped_version_says_what_to_do(autojump_clock):
    async with two_clients(namespace="hidden/") as (_, kv, _):
        await kv.set("k", 9, "secret")
        with pytest.raises(Compacted) as caught:
            await kv.set("k", 4, "secret")
        for error in caught.value, pickle.loads(pickle.dumps(caught.value)):
            assert str(error) == (
                "that version was skipped; the latest of 'k' is version 9. "
                "Write versions in ascending order, or use propose, which decides any version"
            )
        assert await kv.propose("k", 4, "mine") == Entry("k", 4, "mine")


@pytest.mark.parametrize("is_known", [False, True])
async def test_a_written_version_below_the_latest_is_taken_and_not_skipped(
    autojump_clock, is_known
):
    async with two_clients() as (members, kv, other):
        chosen = Proposal(ProposalId(STRANGER, 1), encode_value("same"))
        for member in members:  # no commit follows, so refusals show only the later version
            await member.ask(Accept(Instance("k", 4), FAST, chosen))
        await other.set("k", 9, "later")
        if is_known:
            await kv.get("k")
        assert await outcome(kv.set("k", 4, "same")) == "VersionTaken"


@pytest.mark.parametrize("steps", ["set, repeat", "set, settle", "update, settle", "put, settle"])
@pytest.mark.parametrize(("n", "down"), [(3, 0), (3, 1), (5, 1)])
async def test_a_write_that_has_timed_out_is_not_made_below_the_latest(
    autojump_clock, steps, n, down
):
    first, then = steps.split(", ")
    async with two_clients(n) as (members, kv, other):
        await kv.set("k", 3, "old")
        writes = {
            "set": partial(kv.set, "k", 4, "mine"),
            "update": partial(kv.update, "k", str.upper),
            "put": partial(kv.put, "k", "mine"),
        }
        await other.set("k", 9, "reset")
        async with outage(members, kv, reaching=[]):
            error = await timed_out(writes[first]())
        assert error.maybe.ver == 4
        for member in members[:down]:
            member.stop()
        if then == "settle":
            assert not await kv.settle(error)
        else:
            assert await outcome(writes["set"]()) == "Compacted"
        assert await versions(other, "k") == [3, 9]


async def test_a_repeat_stops_the_accept_that_is_still_on_its_way(autojump_clock):
    async with two_clients() as (members, kv, other):
        await kv.set("k", 3, "old")
        async with outage(members, kv, reaching=[]):
            error = await timed_out(kv.set("k", 4, "mine"))
        await other.set("k", 9, "reset")
        assert await outcome(kv.set("k", 4, "mine")) == "Compacted"
        late = Accept(Instance("k", 4), FAST, Proposal(*error.proposal), append=True)
        for member in members:
            await member.ask(late, client=error.proposal.id.proposer)
        assert await other.get("k", 4) is None


async def test_the_repeat_of_a_set_that_was_cancelled_in_phase_1_is_refused_too(autojump_clock):
    async with two_clients() as (members, kv, other):
        members[2].stop()
        await kv.set("k", 3, "old")
        await trio.sleep(2)
        await other.set("k", 9, "reset")
        with trio.move_on_after(ROUND_TRIP / 2) as scope:
            await kv.set("k", 4, "mine")
        assert scope.cancelled_caught
        assert (await kv.get("k")).ver == 9
        assert await outcome(kv.set("k", 4, "mine")) == "Compacted"


@pytest.mark.parametrize("later", [5, 9])
@pytest.mark.parametrize("is_settled", [False, True])
async def test_a_win_that_was_overwritten_is_still_a_win(autojump_clock, later, is_settled):
    async with two_clients() as (members, kv, other):
        await kv.set("k", 3, "old")
        async with outage(members, kv):
            error = await timed_out(kv.set("k", 4, "mine"))
        await other.set("k", later, "later")
        assert await (kv.settle(error) if is_settled else kv.set("k", 4, "mine"))


@pytest.mark.parametrize("later", [5, 9])
async def test_a_set_that_was_finished_and_overwritten_before_its_last_vote_has_won(
    autojump_clock, later
):
    """The last member of its pair shows the later version, but the value has been the latest."""

    async def overwrite():
        await trio.sleep(0.01)
        members[1].isolate(other, 0.1)
        assert await other.get("k") == Entry("k", 4, "mine")
        await trio.sleep(0.7)
        await other.set("k", later, "later")

    async with two_clients(timeout=10) as (members, kv, other), trio.open_nursery() as nursery:
        members[2].isolate(kv, math.inf)
        for ver in range(4):
            await kv.set("k", ver, "old")
        await trio.sleep(0.1)
        members[1].set_distance(kv, 1)
        nursery.start_soon(overwrite)
        assert await kv.set("k", 4, "mine") == Entry("k", 4, "mine")
        assert await versions(other, "k") == [0, 1, 2, 3, 4, later]


@pytest.mark.parametrize(("n", "lagging"), [(3, 1), (5, 2)])
async def test_a_set_that_members_without_the_later_version_vote_for_counts_as_overwritten(
    autojump_clock, n, lagging
):
    """Those votes may oblige everybody to finish the write, so it cannot always be refused."""
    async with two_clients(n) as (members, kv, other):
        if n == 3:
            members[2].isolate(kv, math.inf)  # so the writer asks a pair
        for ver in range(4):
            await kv.set("k", ver, "old")
        for member in members[:lagging]:
            member.isolate(other, math.inf)
        await other.set("k", 9, "reset")
        for member in members[-lagging:]:
            member.set_distance(kv, 1)
        result = await outcome(kv.with_timeout(10).set("k", 4, "mine"))
        assert result in ("won", "Compacted")
        assert await versions(kv, "k") == [0, 1, 2, 3, *[4] * (result == "won"), 9]
        assert await kv.get("k") == Entry("k", 9, "reset")


async def test_a_slow_get_returns_no_version_that_was_set_after_a_later_one(autojump_clock):
    async def read():
        assert (await reader.get("k")).ver in (1, 5)

    async with (
        two_clients() as (members, kv, other),
        open_kv(addresses(members)) as reader,
        trio.open_nursery() as nursery,
    ):
        await warm(reader)
        await other.set("k", 1, "one")
        await trio.sleep(0.1)
        members[1].set_distance(reader, 0.3)  # it completes the quorum, and misses version 5
        members[2].set_distance(reader, 1)
        members[1].isolate(other, math.inf)
        nursery.start_soon(read)
        await trio.sleep(0.005)
        await other.set("k", 5, "five")
        await outcome(kv.set("k", 3, "three"))
        await trio.sleep(3)


@pytest.mark.parametrize("call", ["put", "set"])
async def test_a_lone_vote_above_a_gap_does_not_block_the_key(autojump_clock, call):
    """Its writer has died, nobody finishes such a vote, and another member is down."""
    async with two_clients(timeout=5) as (members, kv, other):
        await other.set("k", 0, 0)
        await trio.sleep(0.1)
        lone = Proposal(ProposalId(STRANGER, 1), encode_value(1))
        await members[0].ask(Accept(Instance("k", 9), FAST, lone, append=True))
        members[2].stop()
        entry = await (kv.put("k", 2) if call == "put" else kv.set("k", 1, 2))
        assert entry == await other.get("k") == Entry("k", 1, 2)


@pytest.mark.parametrize("call", ["propose", "set"])
async def test_plain_paxos_decides_versions_in_any_order(autojump_clock, call):
    async with two_clients() as (_, kv, other):
        write = kv.propose if call == "propose" else partial(kv.set, exclusive=False)
        for ver in 5, 2, 9, 0, 1, 3, 4, 8, 7, 6, 2:
            assert await write("k", ver, ver) == Entry("k", ver, ver)
        assert [entry.val for entry in await other.history("k")] == [*range(10)]
