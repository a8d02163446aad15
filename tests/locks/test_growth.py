"""A block's memory stays bounded while its writes fail, and its client is freed (rule R12)."""

from __future__ import annotations

import gc
import sys
import weakref
from types import FunctionType, ModuleType

import pytest
import trio

from paxoskv import Unavailable, open_kv
from paxoskv.client.client import Client
from paxoskv.locks import _keep
from tests.support.expiring import expiring

TTL = 600
LIMIT = 4


@pytest.fixture
def low_limit(monkeypatch):
    monkeypatch.setattr(_keep, "MAX_UNCONFIRMED_LEASES", LIMIT)


def size_of(root) -> int:
    """Return the bytes that an object refers to, without those of its client and of trio."""
    # Each scope leads to those of all other tasks, in sets whose sizes depend on memory addresses.
    of_trio = trio.lowlevel.Task | trio.Nursery | trio.CancelScope
    foreign = Client | of_trio | type | ModuleType | FunctionType
    found, todo = {}, [root]
    while todo:
        each = todo.pop()
        if id(each) not in found and not isinstance(each, foreign):
            found[id(each)] = each
            todo += gc.get_referents(each)
    return sum(map(sys.getsizeof, found.values()))


class LostWrites:
    """For a ``with`` block, each write of a lease times out on its way, while reads work.

    Attributes:
        proposals: the encoded values of those writes.
    """

    def __init__(self, kv) -> None:
        self.proposals = []
        self._client = kv._client
        self._patch = pytest.MonkeyPatch()

    def __enter__(self):
        async def append(client, _name, key, compute, **_):
            self.proposals.append(compute(await client.get(key)))
            await trio.sleep(1)
            raise Unavailable("the write has timed out")

        self._patch.setattr(Client, "append", append)
        return self

    def __exit__(self, *_):
        self._patch.undo()

    async def deliver(self, key: str, ver: int, index: int) -> None:
        """Let one of the proposals arrive after all, and be chosen."""
        await self._client.decide("set", key, ver, self.proposals[index])


async def test_r12_failed_renewals_share_one_copy_of_the_value(autojump_clock):
    value = "v" * 100_000
    async with expiring() as (_, kv), kv.keep("foo", value, ttl=3, restore=True) as held:
        with LostWrites(kv) as lost:
            await trio.sleep(20)
            assert len(lost.proposals) > 10
            assert len(value) < size_of(held) < 5 * len(value)


@pytest.mark.usefixtures("low_limit")
async def test_r12_any_number_of_failed_renewals_take_the_same_memory(autojump_clock):
    async with expiring() as (_, kv), kv.keep("foo", 5, ttl=3, restore=True) as held:
        with LostWrites(kv):
            await trio.sleep(20)
            before = size_of(held)
            await trio.sleep(200)
            assert size_of(held) < before + 1000
        assert held.lost
        await trio.sleep(1.2)  # the first write has an old lease, so a second one must follow
        for _ in range(10):
            assert not held.lost
            assert (await kv.get("foo")).val == 5
            await trio.sleep(1)


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize("index", [0, 1, LIMIT, -2])
async def test_any_failed_write_that_is_chosen_late_is_deleted(autojump_clock, index):
    async with expiring() as (_, kv):
        async with kv.keep("foo", 5, ttl=TTL):
            with LostWrites(kv) as lost:
                await trio.sleep(TTL / 2)
                assert len(lost.proposals) > 10 * LIMIT
                await lost.deliver("foo", 1, index)
        assert [each.deleted for each in await kv.history("foo")] == [False, False, True]


@pytest.mark.usefixtures("low_limit")
async def test_an_equal_value_is_not_mistaken_for_a_failed_write(autojump_clock):
    async with expiring() as (_, kv):
        async with kv.keep("foo", 5, ttl=TTL):
            with LostWrites(kv):
                await trio.sleep(TTL / 2)
                await kv.set("foo", 1, 5, ttl=TTL)  # even the client and the version are the same
        assert (await kv.get("foo")).val == 5


async def test_r12_a_closed_client_is_freed_although_the_next_began_in_its_block(autojump_clock):
    """Each task opens its client in the context of the task before it, as a scheduler's may."""
    handles = []

    async def run(left: int) -> None:
        async with open_kv([members[0].address]) as kv, kv.lock("foo", ttl=TTL):
            handles.append(weakref.ref(kv._client))
            if left:
                nursery.start_soon(run, left - 1)
            else:
                await trio.sleep(10)
                gc.collect()
                assert sum(each() is not None for each in handles) <= 3

    async with expiring() as (members, _), trio.open_nursery() as nursery:
        nursery.start_soon(run, 10)
