"""Other tasks, such as renewals, run between the large values of concurrent calls."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from paxoskv import Put, aio, sync, values
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.pacing import MAX_PASSES, QUICKLY_DECODED_BYTES, QUICKLY_ENCODED_ITEMS
from tests.support.expiring import expiring

KEYS = "a", "b", "c", "d"


class Passes(trio.abc.Instrument):
    """Records in which passes of the event loop something happens."""

    def __init__(self) -> None:
        self.count = 0
        self.marks: list[int] = []

    def after_io_wait(self, timeout: float) -> None:
        self.count += 1

    def mark(self, *_: object) -> None:
        trio.lowlevel.add_instrument(self)
        self.marks.append(self.count)

    def shortest_gap(self) -> int:
        assert len(self.marks) == len(KEYS)
        return min(later - earlier for earlier, later in pairwise(self.marks))


@pytest.mark.parametrize("call", ["get", "latest", "history", "get_many"])
async def test_large_values_are_decoded_one_at_a_time(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    async with expiring() as (_, kv):
        for key in KEYS:
            await kv.put(key, ["x" * 3 * QUICKLY_DECODED_BYTES], ttl=60 if key < "c" else None)
        passes = Passes()
        monkeypatch.setattr(values, "decode_value", passes.mark)
        await map_concurrently(getattr(kv, call), [KEYS] if call == "get_many" else KEYS)
    assert passes.shortest_gap() >= 3


@pytest.mark.parametrize("api", [sync, aio])
def test_large_values_are_encoded_one_at_a_time(
    api: Any, paxoskv_cluster: sync.LocalCluster
) -> None:
    class Observed(list[int]):
        def __iter__(self) -> Iterator[int]:
            if not self:
                passes.mark()
                self.append(0)
            return super().__iter__()

    def write(call: tuple[Any, ...]) -> Any:
        method, *arguments = call
        return method(*arguments, {"many": [0] * QUICKLY_ENCODED_ITEMS, "observed": Observed()})

    async def write_all() -> None:
        async with kv:
            await asyncio.gather(*map(write, calls))

    passes, kv = Passes(), api.connect(paxoskv_cluster.addresses, timeout=30)
    calls = (kv.put, "a"), (kv.create, "b"), (kv.set, "c", 0), (kv.propose, "d", 0)
    if api is aio:
        asyncio.run(write_all())
    else:
        with kv, ThreadPoolExecutor(len(calls)) as threads:
            list(threads.map(write, calls))
    assert passes.shortest_gap() >= MAX_PASSES


@pytest.mark.parametrize("name", ["put", "update", "modify", "delete"])
def test_no_write_overtakes_a_large_one(name: str, paxoskv_cluster: sync.LocalCluster) -> None:
    arguments = {"put": [1], "update": [lambda _: 1], "modify": [lambda _: Put(1)], "delete": []}

    async def main() -> None:
        async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
            write = getattr(kv.namespaced("a/"), name)
            await kv.put("a/k", 0)
            for _ in range(10):
                large, small = await asyncio.gather(
                    kv.put("a/k", [0] * 2 * QUICKLY_ENCODED_ITEMS), write("k", *arguments[name])
                )
                assert small.ver == large.ver + 1

    asyncio.run(main())


async def test_a_write_on_trio_takes_the_value_as_it_is_at_the_call(
    autojump_clock: MockClock,
) -> None:
    async def write(key: str) -> str:
        shared[0] = key
        return (await kv.put(key, shared)).val[0]

    shared = [""] * 2 * QUICKLY_ENCODED_ITEMS
    async with expiring() as (_, kv):
        assert await map_concurrently(write, KEYS) == [*KEYS]
