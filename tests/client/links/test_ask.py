"""Asking one member: when the wait ends, and what is sent afterwards."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
from trio.testing import MockClock

from paxoskv.client.admin._participants import ask
from paxoskv.client.client import Client, open_client
from paxoskv.client.links.cluster import GIVE_UP_DELAY
from paxoskv.client.links.link import Link
from paxoskv.limits import RECONNECT_MAX
from paxoskv.paxos.messages import Instance, Read, Report
from paxoskv.wire.messages import State, Status
from tests.support.network import ROUND_TRIP, Member, network


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[Member, Client, Link]]:
    async with (
        network(1) as (member,),
        open_client((member.identity.address,), 10.0, Random(0)) as client,
    ):
        await client.cluster.known()
        (link,) = client.cluster.members()
        yield member, client, link


async def test_each_request_has_a_reply_even_if_it_is_implicit(autojump_clock: MockClock) -> None:
    async with connected() as (_, client, link):
        response = await client.cluster.ask(link, [Read(Instance("foo", 0)), Status()], 0)
    assert response.replies.keys() == {1}
    assert [type(reply) for reply in response.all_replies] == [Report, State]


async def test_after_its_timeout_a_frame_is_not_sent_any_more(autojump_clock: MockClock) -> None:
    async with connected() as (member, client, link):
        member.stop()
        await trio.sleep(ROUND_TRIP)
        started = trio.current_time()
        response = await client.cluster.ask(link, [Status()], 0, timeout=2)
        assert trio.current_time() - started == pytest.approx(2)
        member.start()
        await trio.sleep(2 * RECONNECT_MAX)
        assert link.up
        assert (response.last_reply, member.requests) == (None, [])


async def test_it_gives_up_soon_after_a_change_and_does_not_poll(autojump_clock: MockClock) -> None:
    checks: list[float] = []

    def is_down() -> bool:
        checks.append(trio.current_time() - started)
        return not link.up

    async def stop() -> None:
        await trio.sleep(1)
        member.stop()

    async with connected() as (member, client, link), trio.open_nursery() as nursery:
        member.freeze()
        started = trio.current_time()
        nursery.start_soon(stop)
        response = await client.cluster.ask(link, [Status()], 0, timeout=5, should_give_up=is_down)
    assert not response.answered.is_set()
    assert checks == pytest.approx([0, 1 + GIVE_UP_DELAY])


async def test_it_outlasts_a_connection_that_is_replaced_at_once(autojump_clock: MockClock) -> None:
    async with connected() as (member, client, link):
        member.cut()
        response = await client.cluster.ask(link, [Status()], 0, should_give_up=lambda: not link.up)
    assert len(member.tried) == 2
    assert isinstance(response.last_reply, State)


async def test_closing_the_client_ends_the_wait_of_a_reconfiguration(
    autojump_clock: MockClock,
) -> None:
    async def close() -> None:
        await trio.sleep(1)
        client.close()

    async with connected() as (member, client, link), trio.open_nursery() as nursery:
        member.freeze()
        nursery.start_soon(close)
        with trio.fail_after(1 + 2 * GIVE_UP_DELAY), pytest.raises(trio.ClosedResourceError):
            await ask(client, link, [Status()], 0, lambda: False)
