"""The recipes keep their promises while the processes that run them are killed.

A killed process is one whose tasks never run again, so it releases nothing.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from random import Random

import pytest
import trio
from trio.testing import MockClock

from bench.harness.simulated import Clock
from paxoskv import KV, Entry, Put, open_kv
from tests.checkers.chaos.holder import Skew
from tests.checkers.simulation.processes import HERE, Processes
from tests.support.expiring import expiring
from tests.support.network import ROUND_TRIP
from tests.support.recipes import recipe, transfer
from tests.tiers import sizes

Program = Callable[[KV, str], Awaitable[object]]
EXPIRED = 14  # seconds after a kill, with the default ttl


class Site:
    """Runs programs, each with a client of its own. ``kv`` is the test's client."""

    def __init__(self, kv: KV, address: str, nursery: trio.Nursery) -> None:
        self.kv = kv
        self._address = address
        self._nursery = nursery
        self._numbers = count()
        self._processes = Processes(Clock(), lambda _: Skew(0, 1))
        self.kill, self.killed = self._processes.kill, self._processes.killed.keys()
        nursery.start_soon(self._processes.run)

    def start(self, program: Program) -> str:
        """Start a process, and return its name, which the program gets too."""

        async def run() -> None:
            HERE.set(name)
            async with open_kv([self._address], timeout=math.inf) as kv:
                await program(kv, name)

        name = f"p{next(self._numbers)}"
        self._nursery.start_soon(run)
        return name


@asynccontextmanager
async def open_site() -> AsyncIterator[Site]:
    async with expiring(1, settles=True) as ((member,), kv), trio.open_nursery() as nursery:
        yield Site(kv, member.address, nursery)
        nursery.cancel_scope.cancel()


@pytest.mark.heavy
@pytest.mark.parametrize("kills", sizes(3, 20))
async def test_readers_share_writers_exclude_and_nobody_starves(
    kills: int, autojump_clock: MockClock
) -> None:
    reading, writing, rng = recipe("reading"), recipe("writing"), Random(kills)
    inside: dict[str, bool] = {}  # whether each is a writer
    turns: Counter[str] = Counter()
    most = 0

    async def work(me: str, writes: bool) -> None:
        nonlocal most
        others = [inside[each] for each in inside.keys() - site.killed]
        assert not (others if writes else any(others))
        inside[me], most = writes, max(most, len(others) + 1)
        await trio.sleep(rng.uniform(0.5, 1.5))
        del inside[me]
        turns[me] += 1

    async def reader(kv: KV, me: str) -> None:
        while True:
            await reading(kv, "rw", me, partial(work, me, False))

    async def writer(kv: KV, me: str) -> None:
        while True:
            await writing(kv, "rw", partial(work, me, True))

    async with open_site() as site:
        running = {site.start(each): each for each in (reader, reader, reader, writer, writer)}
        for number in range(kills):
            role = (False, True, None)[number % 3]  # a reader, a writer, and one that waits
            with trio.fail_after(EXPIRED):
                while not (victims := [me for me in running if inside.get(me) is role]):  # noqa: ASYNC110
                    await trio.sleep(0.1)
            site.kill(victim := rng.choice(victims))
            program = running.pop(victim)
            running[site.start(program)] = program
            await trio.sleep(EXPIRED)
            turns.clear()
            await trio.sleep(10)
            assert turns.keys() == running.keys()
    assert most > 1


async def test_a_barrier_works_again_and_counts_a_restarted_caller_once(
    autojump_clock: MockClock,
) -> None:
    meet, sizes_of_meetings = recipe("meet"), (3, 3, 4)
    passed: Counter[int] = Counter()

    async def attend(me: str, kv: KV, _: str) -> None:
        for meeting, n in enumerate(sizes_of_meetings):
            await meet(kv, "barrier", me, n)
            passed[meeting] += 1

    async with open_site() as site:
        site.start(partial(attend, "a"))
        for round_trips in range(1, 7):
            victim = site.start(partial(attend, "b"))
            await trio.sleep(round_trips * ROUND_TRIP)
            site.kill(victim)
        site.start(partial(attend, "b"))
        await trio.sleep(EXPIRED)
        assert not passed
        site.start(partial(attend, "c"))
        await trio.sleep(EXPIRED)
        assert passed == {0: 3, 1: 3}
        await meet(site.kv, "barrier", "d", 4)
        await trio.sleep(1)
        assert passed[2] == 3


@pytest.mark.parametrize("prefix", ["", "l"])
async def test_the_job_of_a_killed_worker_is_done_and_its_lock_is_no_job(
    prefix: str, autojump_clock: MockClock
) -> None:
    do_jobs, done = recipe("do_jobs"), []

    async def do(job: int) -> None:
        await trio.sleep(3)
        done.append(job)

    async with open_site() as site:
        for number in range(4):
            await site.kv.put(f"letters/{number}", number, ttl=100 if number else None)
        victim = site.start(lambda kv, _: do_jobs(kv, prefix, do))
        await trio.sleep(1)
        site.kill(victim)
        with trio.fail_after(2 * EXPIRED):
            await do_jobs(site.kv, prefix, do)
        assert done == [1, 2, 3, 0]


async def test_a_killed_leader_has_a_successor_with_its_data(autojump_clock: MockClock) -> None:
    lead, observe = recipe("lead"), recipe("observe")
    seen: list[str | None] = []

    async def stand(kv: KV, me: str) -> None:
        def sign(read: Mapping[str, Entry]) -> dict[str, Put]:
            return {"leaders": Put([*(read["leaders"].val if read else []), me])}

        async def work(_: int) -> None:
            async with kv.lock("data") as held:
                await kv.transact(["leaders"], sign, fence=held)
                await trio.sleep_forever()

        await lead(kv, me, work)

    async with open_site() as site:
        site.start(lambda kv, _: observe(kv, seen.append))
        candidates = [site.start(stand) for _ in range(3)]
        for _ in candidates:
            await trio.sleep(EXPIRED)
            site.kill(seen[-1])
        assert sorted(site.killed) == candidates
        assert (await site.kv.get("leaders")).val == [*filter(None, seen)]


async def test_a_killed_instance_leaves_the_registry(autojump_clock: MockClock) -> None:
    register, lookup = recipe("register"), recipe("lookup")
    async with open_site() as site:
        victim, survivor = (
            site.start(lambda kv, me: register(kv, "mail", me, trio.sleep_forever))
            for _ in range(2)
        )
        await trio.sleep(EXPIRED)
        assert await lookup(site.kv, "mail") == [victim, survivor]
        site.kill(victim)
        await trio.sleep(EXPIRED)
        assert await lookup(site.kv, "mail") == [survivor]


async def test_a_killed_caller_logs_once_and_transfers_all_or_nothing(
    autojump_clock: MockClock,
) -> None:
    log_event = recipe("log_event")

    async def call(kv: KV, me: str) -> None:
        await log_event(kv, "log", me, None)
        await transfer(kv, "accounts", "a", "b", 1)

    async with open_site() as site:
        await site.kv.put("accounts", {"a": 20, "b": 0})
        for number in range(1, 17):
            victim = site.start(call)
            await trio.sleep(number * ROUND_TRIP * 0.75)
            site.kill(victim)
            assert await log_event(site.kv, "log", victim, None) == number - 1
        balances = (await site.kv.get("accounts")).val
        assert 0 < balances["b"] == 20 - balances["a"] < 16
