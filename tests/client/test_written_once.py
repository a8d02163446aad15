"""A write is applied once, even if its version is dropped before the client hears of its votes."""

from __future__ import annotations

from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from paxoskv import open_kv
from paxoskv.limits import DEFAULT_KEEP, MAX_BATCH_BYTES, MAX_OPEN_ROUNDS
from paxoskv.wire.messages import Turn
from tests.support.network import STRANGER, network
from tests.support.waiting import eventually
from tests.support.winners import forget_winners

LATER = DEFAULT_KEEP + 4
"""How many versions a rival writes meanwhile."""

WRITES = {
    "put": lambda kv: kv.put("n", 1000),
    "update": lambda kv: kv.update("n", lambda n: n + 1000),
    "exclusive set": lambda kv: kv.set("n", 1, 1000),
}


async def serve_slowly(serve, stream):
    """Serve a client that takes long to read each piece of data."""
    deliver = stream.send_stream.send_all_hook

    async def deliver_and_wait():
        await deliver()
        await trio.sleep(0.05)

    stream.send_stream.send_all_hook = deliver_and_wait
    await serve(stream)


@pytest.mark.no_lag
@pytest.mark.parametrize("name", WRITES)
async def test_r7_a_vote_is_reported_even_if_it_waits_behind_large_values(
    autojump_clock, monkeypatch, name
):
    async def write():
        assert (await WRITES[name](far)).ver == 1

    forget_winners(monkeypatch)  # a member that names the winner would make up for a lost vote
    async with network() as members, open_kv([members[0].address], courtesy=False) as near:
        for key in "ab":
            await near.put(key, bytes(MAX_BATCH_BYTES))
        await near.put("n", 0)
        await trio.sleep(1)
        for each in members:
            each.serve = partial(serve_slowly, each.serve)
        async with open_kv([each.address for each in members]) as far:
            await far.get("n")
            await trio.sleep(1)
            for each in members:  # with another writer's turn, a vote is an explicit reply
                each.host.writer_queues.request_turn(Turn("n", millis=1000), STRANGER)
            async with trio.open_nursery() as nursery:
                for key in ["none"] * MAX_OPEN_ROUNDS + ["a", "b"]:  # the last two must queue
                    nursery.start_soon(far.get, key)
                    await wait_all_tasks_blocked()
                nursery.start_soon(write)
                await eventually(lambda: all(each.host.top("n") == 1 for each in members))
                assert [each[1] for each in members[0].frames[-1].requests] == ["a", "b", "n"]
                for _ in range(LATER):
                    await near.update("n", lambda n: n + 1)
        latest = await near.get("n")
        assert (latest.ver, latest.val) == (1 + LATER, 1000 + LATER)
