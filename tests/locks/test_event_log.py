"""The recipe for an append-only log, with lost connections and crashes."""

from __future__ import annotations

from random import Random

import pytest
import trio

from paxoskv import Compacted, open_kv
from tests.client.steps import addresses
from tests.support.network import ROUND_TRIP, network
from tests.support.recipes import recipe

EVENTS = 8


@pytest.mark.parametrize("seed", range(3))
async def test_each_event_is_logged_once_without_a_gap(autojump_clock, seed):
    rng, log_event, positions, crashes = Random(seed), recipe("log_event"), {}, []

    async def write(me):
        position = 0
        for event in range(EVENTS):
            while f"{me}{event}" not in positions:  # each pass is a new process
                async with open_kv(addresses(members), timeout=5 * ROUND_TRIP) as kv:
                    with trio.move_on_after(rng.uniform(0, 60) * ROUND_TRIP) as life:
                        position = await log_event(kv, "log", f"{me}{event}", event, position)
                        positions[f"{me}{event}"] = position
                    crashes.append(life.cancelled_caught)

    async def cut():
        while True:
            await trio.sleep(rng.uniform(0, 20) * ROUND_TRIP)
            for member in rng.sample(members, rng.randint(1, 3)):
                member.cut()

    async with network() as members, trio.open_nursery() as faults:
        faults.start_soon(cut)
        async with trio.open_nursery() as writers:
            for me in "abc":
                writers.start_soon(write, me)
        faults.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            async with open_kv(addresses(members)) as kv:
                logged = [(entry.key, entry.val[0]) async for entry in kv.scan("log/")]
    assert any(crashes)
    assert sorted(positions.values()) == [*range(3 * EVENTS)]
    assert logged == sorted((f"log/{at:012}", event_id) for event_id, at in positions.items())


async def test_the_versions_of_one_key_are_no_log_and_the_error_says_why(autojump_clock):
    async with network() as members, open_kv(addresses(members)) as kv:
        for ver in range(20):
            await kv.set("ledger", ver, "event")
        await trio.sleep(0.1)
        with pytest.raises(Compacted, match="--keep"):
            await kv.get("ledger", 0)
