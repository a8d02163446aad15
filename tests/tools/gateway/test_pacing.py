"""Only a client that repeats an outdated index, while nothing changes, is slowed down."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from paxoskv._base.tasks import background_nursery
from paxoskv.net.http import Response
from paxoskv.tools.gateway._pacing import Pacing
from paxoskv.tools.gateway._queries import Queries, Snapshot, digest_index
from paxoskv.tools.gateway._shares import Share, Shares
from paxoskv.tools.gateway.limits import MAX_PACED_QUERIES

MODIFY_INDEX = 5


class Prefix:
    """A listing that is read in no time, and its queries."""

    def __init__(self, queries: Queries) -> None:
        self.version = 0
        self._changed = trio.Event()
        self._queries = queries
        self._share = Shares(16).of("client")

    async def read(self, share: Share, previous: Snapshot | None) -> Snapshot:
        index = digest_index(b"%d" % self.version)
        return Snapshot(self.version, Response(200), index, [self._changed.wait])

    def change(self) -> None:
        self.version += 1
        self._changed.set()
        self._changed = trio.Event()

    async def ask(self, known: int, wait: float = 60) -> Snapshot:
        return await self._queries.run(self, self._share, known, wait, trio.sleep_forever)

    async def delays(self, *indexes: int, wait: float = 60) -> list[float]:
        delays = []
        for known in indexes:
            began = trio.current_time()
            assert (await self.ask(known, wait)).state == self.version
            delays.append(round(trio.current_time() - began, 3))
        return delays


@asynccontextmanager
async def open_prefix() -> AsyncIterator[tuple[Prefix, trio.Nursery]]:
    async with background_nursery() as nursery:
        yield Prefix(Queries(nursery)), nursery


async def test_a_client_that_waits_on_a_modify_index_gets_four_answers_a_second(
    autojump_clock: MockClock,
) -> None:
    async with open_prefix() as (prefix, _):
        assert await prefix.delays(*[MODIFY_INDEX] * 9) == [0] + [0.25] * 8
        assert await prefix.delays(0, 0, MODIFY_INDEX + 1) == [0, 0, 0]
        assert await prefix.delays(MODIFY_INDEX, wait=0.1) == [0.1]


@pytest.mark.parametrize("old", [MODIFY_INDEX, digest_index(b"0")(0)])
async def test_nobody_is_delayed_in_the_second_after_a_change(
    old: int, autojump_clock: MockClock
) -> None:
    async with open_prefix() as (prefix, _):
        await prefix.ask(0)
        await trio.sleep(10)
        prefix.change()
        assert await prefix.delays(old, old, old) == [0, 0, 0]
        await trio.sleep(0.9)
        assert await prefix.delays(old) == [0]
        await trio.sleep(0.2)
        assert await prefix.delays(old) == [0.25]
        prefix.change()
        await prefix.ask(0)
        await trio.sleep(10)
        assert await prefix.delays(old, old) == [0, 0.25]  # news is never delayed


async def test_clients_that_come_from_another_gateway_after_a_change_are_not_delayed(
    autojump_clock: MockClock,
) -> None:
    async with open_prefix() as (prefix, _):
        old = digest_index(b"earlier")(0)
        assert await prefix.delays(old, old, old) == [0, 0, 0]


async def test_a_change_ends_the_delay(autojump_clock: MockClock) -> None:
    async def change_soon() -> None:
        await trio.sleep(0.1)
        prefix.change()

    async with open_prefix() as (prefix, nursery):
        nursery.start_soon(change_soon)
        assert await prefix.delays(MODIFY_INDEX, MODIFY_INDEX) == [0, 0.1]


async def test_old_answers_are_forgotten() -> None:
    pacing = Pacing()
    for known in range(1, MAX_PACED_QUERIES + 2):
        pacing.record("view", 0, known)
    assert [pacing.should_delay("view", 0, n, is_foreign=True) for n in (1, 2)] == [False, True]
