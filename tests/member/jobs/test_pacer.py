"""A newcomer's copy pauses as much as the clients need."""

from __future__ import annotations

from random import Random

import pytest
import trio

from paxoskv import open_kv
from paxoskv._base.identity import Member
from paxoskv.client.admin import replace_member
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs import _pacer
from paxoskv.member.jobs._pacer import Pacer
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.catchup import catch_up
from paxoskv.member.storage.keys import Memory
from tests.client.admin.lettered import at, lettered_cluster
from tests.member.acceptor.serving import IDENTITY
from tests.support.waiting import eventually

SHORT, FULL = pytest.approx(1 / 5, abs=0.03), pytest.approx(2 / 3, abs=0.03)


class Copy:
    """A copy whose pages take so many seconds, beside clients."""

    def __init__(self, page=0.03):
        self.host = Host(IDENTITY, Memory())
        self.host.is_busy = True
        self._page = page
        self._pacer = Pacer(self.host)

    async def paused_share(self, working_rate, pausing_rate, seconds=3):
        """Copy while the clients send at these rates. Return the share of the time in pauses."""

        async def send():
            while True:
                await trio.sleep(0.00997)  # never at the very moment when a page ends
                self.host.counters.requests += rate // 100

        began, worked = trio.current_time(), 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            while trio.current_time() < began + seconds:
                rate = working_rate
                await trio.sleep(self._page)
                rate, worked = pausing_rate, worked + self._page
                await self._pacer.pause()
            nursery.cancel_scope.cancel()
        return 1 - worked / (trio.current_time() - began)


@pytest.fixture(autouse=True)
def _idle_processor(monkeypatch):
    monkeypatch.setattr(_pacer, "thread_time", lambda: 0.0)


@pytest.mark.parametrize("page", [0.03, 0.4], ids=["near", "far"])
async def test_pauses_follow_what_the_copy_costs_the_clients(autojump_clock, page):
    copy = Copy(page)
    assert await copy.paused_share(600, 1000, seconds=1) == FULL
    for rates, share in ((1000, 1000), SHORT), ((9000, 14000), FULL):
        await copy.paused_share(*rates, seconds=5)
        assert await copy.paused_share(*rates) == share


async def test_pauses_are_full_if_clients_at_a_fixed_rate_keep_the_processor_busy(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(_pacer, "thread_time", lambda: 0.8 * trio.current_time())
    copy = Copy()
    await copy.paused_share(9000, 9000)
    assert await copy.paused_share(9000, 9000) == FULL


async def test_a_newcomer_pauses_only_if_clients_are_active(autojump_clock):
    async def seconds_to_fill(*, is_busy):
        async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
            await kv.put("key", 1)
            nodes.stop("c")
            nodes.join("d")
            host = nodes["d"].host
            newcomer = Member(host.identity.acceptor, host.identity.address)
            await replace_member(kv._client, nodes["c"].identity.acceptor, newcomer)
            await kv.get("key")
            nodes["a"].delay = nodes["b"].delay = 0.1
            host.is_busy, began = is_busy, trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(Background(host, [catch_up], Random(1)).run)
                await eventually(lambda: host.is_filled, 0.05)
                nursery.cancel_scope.cancel()
            return trio.current_time() - began

    assert await seconds_to_fill(is_busy=True) > await seconds_to_fill(is_busy=False) + 0.5
