"""The copies of a snapshot of a client's process act as separate clients."""

from __future__ import annotations

import json
import math
import sys
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from bench.harness.certificates import certify, make_ca
from bench.harness.cluster import acceptor_processes
from paxoskv import KV, Entry, Unavailable, VersionTaken, open_kv
from paxoskv.paxos.messages import Chosen, Instance, Read
from paxoskv.paxos.requests import BALLOT, KIND, PREPARE
from tests.conftest import needs_openssl
from tests.support.network import ROUND_TRIP, SITE, Member, network
from tests.support.snapshots import copies

from .steps import addresses


def split(members: list[Member]) -> None:
    """Let each copy reach another member first, so that the members see them in both orders."""
    members[0].distances["two"] = members[1].distances["one"] = ROUND_TRIP / 2


def kinds(results: list[object]) -> set[type]:
    return {*map(type, results)}


@pytest.mark.parametrize("is_one_down", [False, True])
@pytest.mark.parametrize("pause", [None, 0, 2], ids=["connected", "unnoticed", "reconnected"])
@pytest.mark.parametrize("call", ["add", "create", "set"])
async def test_r5_copies_that_race_get_the_results_of_two_clients(
    autojump_clock: MockClock, call: str, pause: float | None, is_one_down: bool
) -> None:
    """Their values are equal, so only the ids of their proposals can tell them apart."""
    async with network() as members:
        if is_one_down:
            members[2].stop()
        async with copies(members, lambda kv: kv.get("k")) as both:
            split(members)
            if pause is not None:
                for member in members:
                    member.cut()
            if pause:
                await trio.sleep(pause)
            if call == "add":
                assert sorted(await both.race(lambda kv: kv.add("k"))) == [1, 2]
            else:
                arguments = ("k", 0, 2) if call == "set" else ("k", 2)
                results = await both.race(lambda kv: getattr(kv, call)(*arguments))
                assert kinds(results) == {Entry, VersionTaken}
        async with open_kv(addresses(members)) as kv:
            assert (await kv.get("k")).val == 2


async def test_r5_copies_share_no_ballot(autojump_clock: MockClock) -> None:
    async with network() as members:
        members[2].stop()
        async with copies(members) as both:
            split(members)
            results = await both.race(lambda kv: kv.set("k", 0, SITE.get()))
        prepared = [each[BALLOT] for each in members[0].requests if each[KIND] == PREPARE]
        assert len({repr(each) for each in prepared}) == len(prepared) >= 2
        assert kinds(results) == {Entry, VersionTaken}
        async with open_kv(addresses(members)) as kv:
            assert await kv.get("k") in results


async def test_r8_a_commit_notice_of_one_copy_commits_no_vote_of_the_other(
    autojump_clock: MockClock,
) -> None:
    async with network() as members, copies(members) as both:
        near, *far = members
        near.distances["two"] = ROUND_TRIP / 4  # after the other's Accept, and before its notice
        for member in far:
            member.distances["two"] = math.inf
        with trio.move_on_after(ROUND_TRIP * 2):
            await both.race(lambda kv: kv.set(SITE.get(), 0, "coffee"))
        await trio.sleep(1)
        replies = await near.ask(Read(Instance("one", 0)), Read(Instance("two", 0)))
        assert isinstance(replies[0], Chosen)
        assert replies[1].voted is not None, "a vote, which may yet lose"


async def test_r11_only_one_copy_deletes_a_version_however_often_they_try(
    autojump_clock: MockClock,
) -> None:
    async with network() as members:
        async with open_kv(addresses(members)) as kv:
            await kv.set("job", 0, "send the invoice")
        async with copies(members) as both:
            assert kinds(await both.race(lambda kv: kv.delete("job", 1))) == {Entry, type(None)}
            assert await both.race(lambda kv: kv.delete("job", 1)) == [None, None]


@pytest.mark.parametrize("is_winner_told", [False, True])
async def test_r11_a_repeat_inherits_no_attempt_of_the_other_copy(
    autojump_clock: MockClock, is_winner_told: bool
) -> None:
    def attempt(kv: KV) -> object:
        return kv.with_timeout(1).set("k", 0, "same")

    async with network() as members, copies(members) as both:
        for member in members:
            member.cut_off = True
        assert isinstance(await both.call("two", attempt), Unavailable)
        for member in members:
            member.cut_off, member.delay = False, ROUND_TRIP if is_winner_told else 2
        won = await both.call("one", attempt)
        assert isinstance(won, Entry if is_winner_told else Unavailable)
        for member in members:
            member.delay = ROUND_TRIP
        await trio.sleep(10)
        assert isinstance(await both.call("two", attempt), VersionTaken)
        assert isinstance(await both.call("one", attempt), VersionTaken) == is_winner_told


@pytest.mark.processes
@needs_openssl
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has epoll and /proc")
async def test_r5_a_copied_process_shares_neither_tickets_nor_a_lock(tmp_path: Path) -> None:
    files = certify(make_ca(tmp_path, "ca"), "member")
    async with acceptor_processes(3, *files.options) as acceptors:
        program = sys.executable, Path(__file__).with_name("copied.py")
        arguments = *files, *(each.address for each in acceptors)
        done = await trio.run_process([*program, *arguments], capture_stdout=True)
    one, two = map(json.loads, done.stdout.splitlines())
    for key, tickets in one["tickets"].items():
        both = tickets + two["tickets"][key]
        assert sorted(both) == [*range(1, len(both) + 1)], key
    assert sorted([one["holds"], two["holds"]]) == [False, True]
