"""Whole programs on one key: those that need not win hold nobody up, and short timeouts serve."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import pairwise
from random import Random

import pytest
import trio

from paxoskv import Compacted, Unavailable, VersionTaken, open_kv
from paxoskv.limits import TURN_TIME
from paxoskv.wire.messages import TURN
from tests.client.steps import addresses, warm
from tests.client.together import together
from tests.support.network import network
from tests.tiers import sample

from .distant import clients

pytestmark = pytest.mark.heavy


async def set_and_sleep(kv, members, rng):
    ver = 1
    while True:
        await trio.sleep(rng.uniform(0.2, 0.3))
        try:
            ver = (await kv.set("foo", ver, rng.random())).ver + 1
        except (VersionTaken, Compacted) as error:
            ver = error.latest.ver + 1


async def read_the_winner_and_sleep(kv, members, rng):
    while True:
        await trio.sleep(rng.uniform(0.2, 0.3))
        seen = await kv.get("foo")
        await trio.sleep(0.03)
        try:
            await kv.set("foo", seen.ver + 1, rng.random())
        except (VersionTaken, Compacted):
            rounds = len(turns_of(kv, members))
            await kv.get("foo")
            assert len(turns_of(kv, members)) == rounds, "that get must not queue"


def turns_of(kv, members):
    me = kv._client.cluster.me
    frames = [each for member in members for each in member.frames if each.client == me]
    return [each for frame in frames for each in frame.requests if each[0] == TURN]


async def work_for_long(kv, members, rng):
    await trio.sleep(rng.uniform(0, 0.3))
    while True:
        seen = await kv.get("foo")
        await trio.sleep(0.3)
        with suppress(VersionTaken, Compacted):
            await kv.set("foo", seen.ver + 1, rng.random())


async def write_once_and_close(kv, members, rng):
    while True:
        await trio.sleep(rng.uniform(0.1, 0.3))
        async with open_kv(addresses(members)) as job:
            await job.put("foo", 0)


@pytest.mark.parametrize(
    "program",
    sample(
        [set_and_sleep, read_the_winner_and_sleep, work_for_long, write_once_and_close],
        [work_for_long],
    ),
)
async def test_a_program_that_need_not_win_does_not_hold_the_others_up(autojump_clock, program):
    async def put(kv, rng):
        while True:
            began = trio.current_time()
            await kv.put("foo", 0)
            waits.append(trio.current_time() - began)
            await trio.sleep(rng.uniform(0.02, 0.028))

    waits = []
    async with network() as members, clients(members, [0] * 5) as opened:
        await together(*[partial(warm, kv) for kv in opened])
        await opened[0].put("foo", 0)
        with trio.move_on_after(2):
            await together(
                *[partial(put, kv, Random(n)) for n, kv in enumerate(opened[:2])],
                *[partial(program, kv, members, Random(n)) for n, kv in enumerate(opened[2:])],
            )
    assert len(waits) > 100
    assert max(waits) < TURN_TIME


async def update(kv):
    await kv.update("foo", lambda old: old + 1)


async def get_and_set(kv):
    seen = await kv.get("foo")
    await kv.set("foo", seen.ver + 1, seen.val + 1)


async def outcomes(opened, write, seconds):
    """Let each client write in a loop. Return when each has won, and how many calls have failed."""
    wins, failures = [[] for _ in opened], []

    async def run(kv, won):
        while True:
            try:
                await write(kv)
                won.append(trio.current_time())
            except (VersionTaken, Compacted):
                pass
            except Unavailable as error:
                failures.append(error)

    with trio.move_on_after(seconds):
        await together(*[partial(run, *each) for each in zip(opened, wins, strict=True)])
    return wins, len(failures)


@pytest.mark.parametrize("write", [update, get_and_set])
async def test_two_distant_clients_with_a_timeout_below_three_round_trips_both_write(
    autojump_clock, write
):
    async with network() as members, clients(members, [0.09] * 2) as opened:
        await together(*[partial(warm, kv) for kv in opened])
        await opened[0].put("foo", 0)
        began = trio.current_time()
        wins, _ = await outcomes([kv.with_timeout(0.5) for kv in opened], write, 12)
    for won in wins:
        assert max(b - a for a, b in pairwise([began, *won, began + 12])) < 4
