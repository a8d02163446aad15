"""An attempt goes on after its caller has given up, but never against what ``settle`` has said."""

from __future__ import annotations

import pytest
import trio

from paxoskv import Put, Unavailable, open_kv
from paxoskv.client.client import Client
from paxoskv.intents import is_intent
from paxoskv.paxos.operation import VALUE
from tests.client.steps import addresses
from tests.support.network import network


async def test_r14_a_single_write_does_not_win_below_a_set(monkeypatch):
    """``settle`` proposes nothing below a later version, so it cannot decide against the write."""
    decide, may_decide = Client.decide_at_once, trio.Event()

    async def late(client, key, own, *args, **options):
        if key == "a" and not is_intent(own[VALUE]):
            await may_decide.wait()
        return await decide(client, key, own, *args, **options)

    monkeypatch.setattr(Client, "decide_at_once", late)
    async with network() as members, open_kv(addresses(members)) as other:
        await other.put("a", "old")
        async with open_kv(addresses(members)) as kv:
            with pytest.raises(Unavailable) as raised:
                await kv.with_timeout(1).transact(["a"], lambda _: {"a": Put("new")})
            assert raised.value.maybe.ver == 2
            await other.set("a", 5, "later")
            assert not await kv.settle(raised.value)
            may_decide.set()
            await trio.sleep(1)
        assert (await other.get("a", 2)).val == "old"
