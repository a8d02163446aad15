"""If the outcome of a ``set`` is unknown, one repeat or ``settle`` hears of its win (R11)."""

from __future__ import annotations

import math
import pickle
import traceback
from contextlib import suppress
from functools import partial
from itertools import permutations
from random import Random

import pytest
import trio

import paxoskv.kv
from paxoskv import (
    Compacted,
    Entry,
    NoSpace,
    OutcomeLost,
    PaxosKVError,
    Unavailable,
    VersionTaken,
    open_kv,
)
from paxoskv.paxos.requests import ACCEPT, PREPARE
from tests.support.network import ROUND_TRIP, network
from tests.support.winners import forget_winners

from .outages import TIMEOUT, bury, outage, outcome, timed_out, two_clients
from .steps import addresses, warm
from .together import together

pytestmark = pytest.mark.no_lag

WRITES = {
    "set": lambda kv, key: kv.set(key, 1, 6),
    "ttl": lambda kv, key: kv.set(key, 1, [6], ttl=600),
    "delete": lambda kv, key: kv.delete(key, 1),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


async def hears_of_win(call):
    """Return whether a ``set``, a ``delete`` or a ``settle`` says that it has written."""
    with suppress(VersionTaken, Compacted):
        return bool(await call)
    return False


def limit(monkeypatch, sets):
    monkeypatch.setattr("paxoskv.paxos.outcomes.MAX_UNREPORTED_SETS", sets)


@each_write
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("reached", [0, 1, 3])
async def test_one_of_the_repeats_in_other_tasks_wins(autojump_clock, write, is_cancelled, reached):
    async with two_clients() as (members, kv, other):
        await kv.set("k", 0, 7)
        async with outage(members, kv, reaching=members[:reached]):
            for _ in range(3):
                with trio.move_on_after(TIMEOUT / 2 if is_cancelled else 2 * TIMEOUT):
                    await timed_out(write(kv, "k"))
        results = await together(*[lambda: hears_of_win(write(kv, "k"))] * 3)
        assert sorted(results) == [False, False, True]
        assert (await other.latest("k")).ver == 1


@each_write
async def test_a_repeat_through_another_view_returns_the_entry(autojump_clock, write):
    async with two_clients(namespace="shop/") as (members, kv, other):
        for key in "a/k", "b/k":
            await kv.set(key, 0, 7)
        await write(kv, "b/k")
        async with outage(members, kv):
            await timed_out(write(kv, "a/k"))
        assert not await hears_of_win(write(kv.namespaced("b/"), "k"))
        entry = await write(kv.namespaced("a/").with_timeout(3), "k")
        assert entry == await other.namespaced("shop/a/").latest("k")
        assert not await hears_of_win(write(kv, "a/k"))


async def test_only_an_equal_set_of_the_same_client_is_a_repeat(autojump_clock):
    async with two_clients() as (members, kv, other):
        async with outage(members, kv):
            await timed_out(kv.set("k", 0, 1, ttl=600))
        for call in (
            partial(other.set, "k", 0, 1, ttl=600),
            partial(kv.set, "k", 0, True, ttl=600),
            partial(kv.set, "k", 0, 1, ttl=601),
            partial(kv.set, "k", 0, 1),
            partial(kv.delete, "k", 0),
        ):
            assert await outcome(call()) == "VersionTaken"
        await kv.set("k", 0, 1, ttl=600, exclusive=False)  # this hears of no win
        assert await kv.set("k", 0, 1, ttl=600) == await other.get("k")


async def test_of_two_values_in_doubt_only_the_chosen_one_wins(autojump_clock):
    async with two_clients() as (members, kv, _):
        async with outage(members, kv):
            await timed_out(kv.set("k", 0, "first"))
            error = await timed_out(kv.set("k", 0, "second"))
        assert await outcome(kv.set("k", 0, "second")) == "VersionTaken"
        assert not await kv.settle(error)
        assert await outcome(kv.set("k", 0, "first")) == "won"


@pytest.mark.parametrize("winner", ["another client", "an update", "a proposal"])
async def test_a_repeat_loses_to_an_equal_value_of_another_call(autojump_clock, winner):
    async with two_clients() as (members, kv, other):
        await kv.set("k", 0, 7)
        async with outage(members, kv, reaching=[]):
            error = await timed_out(kv.set("k", 1, 6))
        match winner:
            case "another client":
                await other.set("k", 1, 6)
            case "an update":
                await kv.update("k", lambda stock: stock - 1)
            case "a proposal":
                await kv.propose("k", 1, 6)
        assert await outcome(kv.set("k", 1, 6)) == "VersionTaken"
        assert not await kv.settle(error)


@pytest.mark.parametrize("reached", [0, 3])
@pytest.mark.parametrize("order", [*permutations(["first", "second", "repeat"])], ids="-".join)
async def test_of_repeats_and_settlements_in_any_order_only_the_first_wins(
    autojump_clock, reached, order
):
    async with two_clients(namespace="shop/") as (members, kv, _):
        async with outage(members, kv, reaching=members[:reached]):
            errors = {name: await timed_out(kv.set("k", 0, 6)) for name in ("first", "second")}
        calls = {name: partial(kv.settle, error) for name, error in errors.items()}
        calls["repeat"] = partial(kv.set, "k", 0, 6)
        assert [await hears_of_win(calls[name]()) for name in order] == [True, False, False]
        for name, error in errors.items():  # the answer for an error is final
            assert await kv.settle(error) is (name == order[0])


async def test_the_error_of_a_repeat_that_has_proposed_nothing_covers_the_earlier_attempt(
    autojump_clock,
):
    async with two_clients(namespace="shop/") as (members, kv, _):
        async with outage(members, kv):
            await timed_out(kv.set("k", 0, 6))
        for member in members[1:]:
            member.stop()
        await trio.sleep(1)
        members[0].frames.clear()
        error = pickle.loads(pickle.dumps(await timed_out(kv.set("k", 0, 6))))
        assert (await timed_out(kv.set("k", 0, 5))).maybe is None
        assert {kind for kind, *_ in members[0].requests} & {PREPARE, ACCEPT} == {PREPARE}
        assert error.maybe == Entry("k", 0, 6)
        assert "may have been written" in str(error)
        members[1].start()
        assert await kv.with_timeout(10).settle(error)
        assert await outcome(kv.set("k", 0, 6)) == "VersionTaken"


async def test_a_repeat_hears_of_the_win_of_a_settlement_that_has_timed_out(autojump_clock):
    """The settled error is that of a repeat, so ``settle`` is the first to send its proposal."""
    async with two_clients() as (members, kv, other):
        async with outage(members, kv, reaching=[]):
            await timed_out(kv.set("k", 0, 6))
            error = await timed_out(kv.set("k", 0, 6))
        with trio.move_on_after(2.5 * ROUND_TRIP) as scope:  # a look-up, phase 1, and its Accept
            await kv.settle(error)
        assert scope.cancelled_caught
        assert await other.get("k") == Entry("k", 0, 6)
        assert await outcome(kv.set("k", 0, 6)) == "won"
        assert not await kv.settle(error)


async def test_a_set_that_is_cancelled_while_it_decodes_its_value_is_repeated(
    autojump_clock, monkeypatch
):
    def cancel_and_decode(*args, **options):
        scope.cancel()
        return decode(*args, **options)

    value, decode = [[n] for n in range(50_000)], paxoskv.kv.paced_entry
    async with two_clients() as (_, kv, _):
        with monkeypatch.context() as patch:
            patch.setattr(paxoskv.kv, "paced_entry", cancel_and_decode)
            for _ in range(2):  # the same happens to the first repeat
                with trio.CancelScope() as scope:
                    await kv.set("k", 0, value)
                assert scope.cancelled_caught
        assert [await outcome(kv.set("k", 0, value)) for _ in range(2)] == ["won", "VersionTaken"]


async def test_a_repeat_begins_with_phase_1(autojump_clock):
    """That stops the earlier attempt's Accepts, which may still be on their way."""
    async with two_clients() as (members, kv, _):
        async with outage(members, kv, reaching=[]):
            await timed_out(kv.set("k", 0, 6))
        members[0].frames.clear()
        await kv.set("k", 0, 6)
        assert [kind for kind, *_ in members[0].requests] == [PREPARE, ACCEPT]


async def test_a_repeat_is_not_refused_for_lack_of_space(autojump_clock):
    """``NoSpace`` says that nothing is written, but the first attempt may still be finished."""
    async with two_clients() as (members, kv, _):
        async with outage(members, kv, reaching=[]):
            await timed_out(kv.set("k", 0, 6))
        for member in members:
            member.run_short_of_space()
        await trio.sleep(0.1)
        with pytest.raises(NoSpace):
            await kv.set("k", 0, 5)
        assert await kv.set("k", 0, 6) == Entry("k", 0, 6)


# --- The version is dropped ----------------------------------------------------------------


@each_write
@pytest.mark.parametrize("has_won", [False, True])
@pytest.mark.parametrize("remembering", [0, 1, 2])
async def test_one_member_that_remembers_the_winner_is_enough(
    autojump_clock, monkeypatch, write, has_won, remembering
):
    async with two_clients() as (members, kv, other):
        await kv.set("k", 0, 7)
        async with outage(members, kv, reaching=members if has_won else []):
            await timed_out(write(kv, "k"))
        await bury(other, "k")
        forget_winners(monkeypatch, [each for each in members if each is not members[remembering]])
        members[remembering].delay *= 2  # so its reply completes the quorum
        members[remembering - 1].stop()
        await trio.sleep(0.1)
        results = [await outcome(write(kv, "k")) for _ in range(2)]
        assert results == ["won" if has_won else "Compacted", "Compacted"]


@each_write
@pytest.mark.parametrize("is_settled", [False, True])
async def test_the_outcome_is_lost_with_the_winner(autojump_clock, monkeypatch, write, is_settled):
    forget_winners(monkeypatch)
    async with two_clients() as (members, kv, other):
        await kv.set("k", 0, 7)
        async with outage(members, kv):
            error = await timed_out(write(kv, "k"))
        await bury(other, "k")
        for _ in range(2):
            with pytest.raises(OutcomeLost):
                await (kv.settle(error) if is_settled else write(kv, "k"))
        assert await outcome(kv.set("k", 1, "no repeat")) == "Compacted"
        assert await outcome(other.settle(error)) == "Compacted"


@pytest.mark.parametrize("name", ["set", "settle"])
async def test_outcome_lost_names_the_call_and_shows_no_value(autojump_clock, monkeypatch, name):
    forget_winners(monkeypatch)
    secret = "made-up-Xq7rT2"
    async with two_clients(namespace="hidden/") as (members, kv, other):
        async with outage(members, kv):
            unknown = await timed_out(kv.set("k", 0, secret))
        await bury(other, "hidden/k")
        with pytest.raises(OutcomeLost) as caught:
            await (kv.set("k", 0, secret) if name == "set" else kv.settle(unknown))
    error = caught.value
    assert str(error).startswith(f"{name} 'k' version 0: an earlier attempt may have won")
    assert "read the key" in str(error)
    shown = "".join([repr(error), repr(vars(error)), *traceback.format_exception(error)])
    assert [word for word in (secret, "theirs", "hidden") if word in shown] == []
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy)) == (OutcomeLost, str(error))


def test_no_handler_of_a_loss_or_a_timeout_catches_outcome_lost():
    assert OutcomeLost.__bases__ == (PaxosKVError,)


@pytest.mark.parametrize(
    "earlier", ["never sent", "only prepared", "won", "inherited", "lost", "not exclusive"]
)
async def test_no_outcome_is_lost_unless_an_attempt_may_have_won_unnoticed(
    autojump_clock, monkeypatch, earlier
):
    forget_winners(monkeypatch)
    async with two_clients() as (members, kv, other):
        write = partial(kv.set, "k", 0, 6)
        if earlier == "never sent":
            with trio.CancelScope() as scope:
                scope.cancel()
                await write()
        elif earlier == "only prepared":
            members[2].stop()
            await trio.sleep(1)
            with trio.move_on_after(ROUND_TRIP / 2):
                await write()
        else:
            async with outage(members, kv, reaching=members if earlier == "inherited" else []):
                await timed_out(write(exclusive=earlier != "not exclusive"))
        if earlier in ("won", "inherited"):
            await write()
        elif earlier == "lost":
            await other.set("k", 0, 6)
            assert await outcome(write()) == "VersionTaken"
        await bury(other, "k")
        await kv.get("k")
        assert await outcome(write()) == "Compacted"


# --- The limit -----------------------------------------------------------------------------


async def test_beyond_the_limit_the_oldest_sets_are_forgotten(autojump_clock, monkeypatch):
    limit(monkeypatch, 3)
    async with two_clients() as (members, kv, _):
        for key in "abcde":
            async with outage(members, kv):
                assert (await timed_out(kv.set(key, 0, 6))).maybe
        results = [await outcome(kv.set(key, 0, 6)) for key in "abcde"]
        assert results == 2 * ["VersionTaken"] + 3 * ["won"]


async def test_failed_settles_in_an_outage_displace_no_win(autojump_clock, monkeypatch):
    limit(monkeypatch, 3)
    async with two_clients() as (members, kv, _):
        async with outage(members, kv):
            await timed_out(kv.set("k", 0, 6))
            for _ in range(5):
                error = await timed_out(kv.settle(await timed_out(kv.set("k", 0, 6))))
        assert await kv.settle(error)


async def test_cancelled_settles_in_an_outage_displace_no_win(autojump_clock, monkeypatch):
    limit(monkeypatch, 3)
    async with two_clients() as (members, kv, _):
        async with outage(members, kv):
            await timed_out(kv.set("k", 0, 6))
            for _ in range(5):
                error = await timed_out(kv.set("k", 0, 6))
                with trio.move_on_after(TIMEOUT / 2):
                    await kv.settle(error)
        assert await outcome(kv.set("k", 0, 6)) == "won"


async def unsent_repeat(members, kv):
    """Return the error of a repeat, after neither attempt has reached a member."""
    async with outage(members, kv, reaching=[]):
        await timed_out(kv.set("k", 0, 6))
        return await timed_out(kv.set("k", 0, 6))


@pytest.mark.parametrize("patience", [0, ROUND_TRIP / 2])
async def test_a_cancelled_settle_does_not_offer_a_reported_win_again(autojump_clock, patience):
    async with two_clients() as (members, kv, _):
        error = await unsent_repeat(members, kv)
        assert await kv.settle(error)
        with trio.move_on_after(patience):
            await kv.settle(error)
        assert await outcome(kv.set("k", 0, 6)) == "VersionTaken"
        assert await kv.settle(error)


async def test_a_client_inherits_no_win_from_its_settle_of_a_foreign_error(autojump_clock):
    async with two_clients() as (members, kv, other):
        error = await unsent_repeat(members, kv)
        with trio.move_on_after(1.5 * ROUND_TRIP) as settling:  # just after its look-up
            await other.settle(error)
        assert settling.cancelled_caught
        assert await kv.settle(error)
        assert await outcome(other.set("k", 0, 6)) == "VersionTaken"


async def test_a_repeat_hears_of_the_win_of_a_settle_whose_outcome_was_lost(
    autojump_clock, monkeypatch
):
    async def settle():
        assert await outcome(kv.with_timeout(20).settle(error)) == "OutcomeLost"

    async with two_clients() as (members, kv, other):
        error = await unsent_repeat(members, kv)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(settle)
            await trio.sleep(2.75 * ROUND_TRIP)  # the members have just accepted its proposal
            for member in members:
                member.isolate(kv, math.inf)
            assert (await other.get("k")).val == 6
            await bury(other, "k")
            forget_winners(monkeypatch, members[:2])
            for member in members[:2]:
                member.isolate(kv, 0)
        members[2].isolate(kv, 0)
        members[0].stop()
        await trio.sleep(5)
        assert await outcome(kv.set("k", 0, 6)) == "won"


async def test_many_values_for_one_version_count_towards_the_limit(autojump_clock, monkeypatch):
    limit(monkeypatch, 3)
    async with two_clients() as (members, kv, _):
        async with outage(members, kv):
            await timed_out(kv.set("oldest", 0, 6))
        for value in range(8):
            async with outage(members, kv, reaching=[]):
                assert (await timed_out(kv.set("k", 0, value))).maybe
            remembered = kv._whole.unreported.versions.values()
            assert sum(len(attempts.digests) for attempts in remembered) <= 3
        async with outage(members, kv):
            await timed_out(kv.set("newest", 0, 6))
        assert await outcome(kv.set("oldest", 0, 6)) == "VersionTaken"
        assert await outcome(kv.set("newest", 0, 6)) == "won"


async def test_sets_that_have_lost_or_proposed_nothing_displace_no_other(
    autojump_clock, monkeypatch
):
    limit(monkeypatch, 2)
    async with two_clients() as (members, kv, other):
        async with outage(members, kv):
            for _ in range(10):
                await timed_out(kv.set("k", 0, 6))
            for _ in range(10):
                with trio.move_on_after(TIMEOUT / 2):
                    await kv.set("k", 0, 6)
        for key in "abc":
            async with outage(members, kv, reaching=[]):
                assert (await timed_out(kv.set(key, 0, 6))).maybe
            await other.set(key, 0, 5)
            assert await outcome(kv.set(key, 0, 6)) == "VersionTaken"
            await kv.set(key, 1, 6)
        assert await outcome(kv.set("k", 0, 6)) == "won"


# --- A counter -----------------------------------------------------------------------------


@pytest.mark.heavy
@pytest.mark.parametrize("n", [3, 5])
async def test_a_loop_that_repeats_its_sets_counts_exactly(autojump_clock, n):
    """Two clients with two tasks each are cancelled and cut off at random."""
    rng, repeats = Random(n), []

    async def insist(call, *args):
        while True:
            with trio.move_on_after(rng.choice((0.003, 0.01, 1))), suppress(Unavailable):
                return await call(*args)
            repeats.append(call.__name__)

    async def count(kv):
        done = 0
        while done < 6:
            seen = await insist(kv.get, "n")
            done += await hears_of_win(insist(kv.set, "n", seen.ver + 1, seen.val + 1))

    async def disturb(kv):
        while True:
            await trio.sleep(rng.uniform(0.02, 0.2))
            for member in rng.sample(members, rng.randrange(n + 1)):
                member.isolate(kv, rng.uniform(0, 0.2))

    async def work():
        async with (
            open_kv(addresses(members), timeout=0.1) as kv,
            trio.open_nursery() as nursery,
        ):
            for member in members:
                member.set_distance(kv, rng.uniform(0.001, 0.003))
            await warm(kv)
            nursery.start_soon(disturb, kv)
            await together(partial(count, kv), partial(count, kv))
            nursery.cancel_scope.cancel()

    async with network(n) as members, open_kv(addresses(members)) as owner:
        await owner.set("n", 0, 0)
        await together(work, work)
        assert await owner.get("n") == Entry("n", 24, 24)
    assert "set" in repeats
