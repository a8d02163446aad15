"""``backoff=``: the user's own pause after a lost ballot."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, Entry, Unavailable, open_kv
from paxoskv.paxos.messages import Accept, Ballot, Instance, Prepare, Proposal, ProposalId
from paxoskv.values import encode_value
from tests.support.network import ROUND_TRIP, STRANGER, Member, network

from .steps import addresses, warm
from .together import together

WRITES = {
    "set": lambda kv: kv.set("f/oo", 0, 1, exclusive=False),
    "exclusive": lambda kv: kv.set("f/oo", 0, 1),
    "put": lambda kv: kv.put("f/oo", 1),
    "update": lambda kv: kv.update("f/oo", lambda _: 1),
    "add": lambda kv: kv.add("f/oo"),
    "view": lambda kv: kv.namespaced("f/").set("oo", 0, 1),
}


async def outbid(members: list[Member], n: int) -> None:
    for member in members:
        await member.ask(Prepare(Instance("f/oo", 0), Ballot(n, STRANGER)))


@asynccontextmanager
async def opposed(backoff: Any, **options: Any) -> AsyncIterator[tuple[KV, list[Member]]]:
    """Yield a client whose first ballot for version 0 of "f/oo" is refused."""
    async with network() as members, open_kv(addresses(members), backoff=backoff, **options) as kv:
        await warm(kv)
        await outbid(members, 100)
        yield kv, members


@pytest.mark.parametrize("fast", [False, True])
@pytest.mark.parametrize("write", WRITES)
async def test_the_function_gives_the_pause_after_each_lost_ballot(
    autojump_clock: MockClock, write: str, fast: bool
) -> None:
    backoff = Mock(side_effect=[1.5, timedelta(seconds=1.5)])
    async with opposed(backoff, fast=fast) as (kv, members):
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(WRITES[write], kv)
            await trio.sleep(1)
            await outbid(members, 200)
        assert trio.current_time() - began == pytest.approx(3, abs=10 * ROUND_TRIP)
        assert await kv.get("f/oo") == Entry("f/oo", 0, 1)
    round_trip = pytest.approx(ROUND_TRIP, rel=0.5)
    assert [call.args for call in backoff.mock_calls] == [(1, round_trip), (2, round_trip)]


async def test_the_timeout_ends_the_pause(autojump_clock: MockClock) -> None:
    async with opposed(lambda *_: 1e9, timeout=2) as (kv, _):
        with trio.fail_after(2.01), pytest.raises(Unavailable, match="its backoff function"):
            await kv.set("f/oo", 0, 1)


@pytest.mark.parametrize(
    ("result", "error"),
    [
        (EOFError, EOFError),
        (SystemExit, Unavailable),
        *[(each, TypeError) for each in (None, "1", True, 1j)],
        *[(each, ValueError) for each in (-1, math.nan, math.inf)],
    ],
)
async def test_a_broken_function_fails_only_its_call(
    autojump_clock: MockClock, result: Any, error: type[Exception]
) -> None:
    async def fail() -> None:
        with pytest.raises(error):
            await kv.set("f/oo", 0, 1)

    async with opposed(Mock(side_effect=[result, 0]), fast=False) as (kv, _):
        rounds = kv.rounds
        await together(fail, partial(kv.set, "bar", 0, 1))
        assert kv.rounds == rounds + 2, "the two calls must share a round"
        assert await kv.set("f/oo", 0, 2) == Entry("f/oo", 0, 2)


@pytest.mark.parametrize("write", WRITES)
async def test_r11_a_write_that_may_be_chosen_can_be_settled(
    autojump_clock: MockClock, write: str
) -> None:
    backoff = Mock(side_effect=EOFError("a bug"))
    async with network() as members, open_kv(addresses(members), backoff=backoff) as kv:
        await warm(kv)
        await outbid(members[:1], 100)
        members[2].delay *= 1.5  # so that the quorum has a refusal and a vote
        with pytest.raises(Unavailable, match="backoff function failed: EOFError: a bug") as caught:
            await WRITES[write](kv)
        assert isinstance(caught.value.__cause__, EOFError)
        assert await kv.settle(caught.value)
        assert await kv.get("f/oo") == Entry("f/oo", 0, 1)


async def test_additions_that_share_a_write_fail_together(autojump_clock: MockClock) -> None:
    class UncopyableError(Exception):
        def __init__(self, *, code: int) -> None:
            super().__init__(code)

    async def fail() -> None:
        with pytest.raises(UncopyableError):
            await kv.add("f/oo")

    async with opposed(Mock(side_effect=[UncopyableError(code=1), 0])) as (kv, _):
        await together(fail, fail)
        assert await kv.add("f/oo") == 1


@pytest.mark.parametrize("lease", [lambda kv: kv.lock("f/oo"), lambda kv: kv.keep("f/oo", 1)])
async def test_leases_keep_the_built_in_pause(autojump_clock: MockClock, lease: Any) -> None:
    backoff = Mock(return_value=0)
    async with opposed(backoff) as (kv, _), lease(kv):
        assert kv.attempts > 1
    backoff.assert_not_called()


async def test_reads_and_waits_for_a_slow_member_keep_the_built_in_pause(
    autojump_clock: MockClock,
) -> None:
    backoff = Mock(return_value=0)
    async with opposed(backoff) as (kv, members):
        members[2].freeze()
        await kv.set("bar", 0, 1)
        left = Proposal(ProposalId(STRANGER, 1), encode_value("left"))
        await members[0].ask(Accept(Instance("f/oo", 0), Ballot(100, STRANGER), left))
        assert await kv.get("f/oo") == Entry("f/oo", 0, "left")
    backoff.assert_not_called()


@pytest.mark.parametrize("backoff", [0.1, trio.sleep])
def test_backoff_is_a_plain_function(backoff: Any) -> None:
    with pytest.raises(TypeError, match=r"backoff is a .*function"):
        open_kv(["127.0.0.1:1"], backoff=backoff)
