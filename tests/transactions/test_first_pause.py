"""The first transactions of a cluster, which all need the same two versions of the pause."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
import trio

from paxoskv.intents import FIRST_PAUSE_TTL, PAUSE_KEY
from paxoskv.paxos.requests import ACCEPT, KEY, KIND
from tests.client.together import together

from .clusters import TRIP, cluster, keep_records_apart, vals, write

pytestmark = pytest.mark.no_lag


def proposals(member):
    """Return how many new proposals a member has got for each client and version of the pause."""
    return Counter(
        (frame.client, each[2])
        for frame in member.frames
        for each in frame.requests
        if each[KIND] == ACCEPT and each[KEY] == PAUSE_KEY and each[3] == 0
    )


@pytest.mark.parametrize("clients", [1, 4])
async def test_the_tasks_of_a_client_do_not_duel_for_the_first_pause(clients, monkeypatch):
    keep_records_apart(monkeypatch)
    async with cluster(has_transacted=False) as scene:
        shops = [await scene.client() for _ in range(clients)]
        orders = [{f"orders/{number}": 1, f"index/{number}": 1} for number in range(128)]
        began = trio.current_time()
        await together(*[partial(write, shops[n % clients], each) for n, each in enumerate(orders)])
        assert trio.current_time() - began < FIRST_PAUSE_TTL + 50 * TRIP
        assert {count for member in scene.members for count in proposals(member).values()} == {1}
        assert len(await scene.kv.get_many(prefix="")) == 2 * len(orders)


async def test_another_task_writes_the_first_pause_if_its_writer_is_cancelled():
    async def hurried():
        with trio.move_on_after(1.25 * TRIP):
            await write(kv, {"a": 1, "b": 1})

    async def patient():
        await trio.sleep(0.1 * TRIP)
        await write(kv, {"c": 1, "d": 1})

    async with cluster(has_transacted=False) as scene:
        kv, began = await scene.client(), trio.current_time()
        await together(hurried, patient)
        assert FIRST_PAUSE_TTL < trio.current_time() - began < FIRST_PAUSE_TTL + 20 * TRIP
        assert vals(await kv.get_many(prefix="")) == {"c": 1, "d": 1}
