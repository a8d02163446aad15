"""Programs that pause between their attempts at a compare-and-set, beside other writers."""

from __future__ import annotations

from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import Random

import pytest
import trio

from paxoskv import Compacted, VersionTaken, open_kv
from paxoskv.limits import TURN_TIME
from tests.client.steps import addresses, warm
from tests.client.together import together
from tests.support.network import network
from tests.support.tasks import directly, in_new_task

pytestmark = pytest.mark.heavy

DISTANCE = 0.0005  # with the network's own delay, a round trip takes 2 ms


@asynccontextmanager
async def client(members, seed, distance=DISTANCE):
    async with open_kv(addresses(members), rng=Random(seed)) as kv:
        for member in members:
            member.set_distance(kv, distance)
        await warm(kv)
        yield kv


async def compete(seconds, writers, pauses, work=0.0):
    """Return the updates of the busy writers, and the wins and attempts of the loops."""
    updates, wins, attempts = [], Counter(), Counter()

    async def write(number):
        async with client(members, number) as kv:
            while True:
                updates.append(await kv.update("foo", lambda old: old + 1))

    async def retry(number, pause):
        rng = Random(number)
        async with client(members, -1 - number) as kv:
            while True:
                await trio.sleep(pause * rng.uniform(0.75, 1.25))
                seen = await kv.get("foo")
                await trio.sleep(work * rng.uniform(0.8, 1.2))
                attempts[number] += 1
                try:
                    await kv.set("foo", seen.ver + 1, seen.val + 1)
                except (VersionTaken, Compacted):
                    continue
                wins[number] += 1

    async with network() as members:
        async with open_kv(addresses(members)) as kv:
            await kv.put("foo", 0)
        with trio.move_on_after(seconds):
            await together(
                *[partial(write, number) for number in range(writers)],
                *[partial(retry, *each) for each in enumerate(pauses)],
            )
    return len(updates), wins, attempts


async def test_a_loop_that_sleeps_between_attempts_wins_beside_busy_writers(autojump_clock):
    _, wins, attempts = await compete(0.7, 2, [0.02])
    assert wins.total() >= 0.3 * attempts.total() > 3


@pytest.mark.parametrize(
    ("each_attempt", "each_read", "reads"),
    [(in_new_task, directly, 1), (directly, directly, 2), (directly, in_new_task, 3)],
    ids=["a task for each attempt", "two reads", "three reads, each in a task"],
)
async def test_a_loop_that_does_not_pause_wins_beside_busy_writers(
    autojump_clock, each_attempt, each_read, reads
):
    async def write(number):
        async with client(members, number) as other:
            while True:
                await other.add("foo")

    async def attempt():
        for _ in range(reads):
            seen = await each_read(kv.get, "foo")
        with suppress(VersionTaken, Compacted):
            return await kv.set("foo", seen.ver + 1, seen.val + 1)

    async with network() as members, trio.open_nursery() as nursery:
        for number in range(2):
            nursery.start_soon(write, number)
        async with client(members, 2, distance=0.003) as kv:
            wins = [await each_attempt(attempt) is not None for _ in range(12)]
        nursery.cancel_scope.cancel()
    assert sum(wins) >= 4


async def test_callers_that_pause_for_longer_than_a_turn_hold_up_nobody(autojump_clock):
    alone, _, _ = await compete(0.5, 2, [])
    updates, _, attempts = await compete(0.5, 2, [2 * TURN_TIME] * 4)
    assert attempts.total() > 8
    assert updates >= 0.85 * alone


async def test_equal_loops_that_work_before_they_set_get_equal_shares(autojump_clock):
    _, wins, _ = await compete(1.5, 0, [0] * 8, work=0.02)
    assert wins.total() ** 2 / (8 * sum(each**2 for each in wins.values())) >= 0.95
