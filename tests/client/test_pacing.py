"""Other tasks, such as renewals, run between the large values of concurrent calls."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest
import trio
from trio.testing import MockClock

from paxoskv import Put, aio, sync, values
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.pacing import QUICKLY_DECODED_BYTES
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


@pytest.mark.parametrize("name", ["put", "update", "modify", "delete"])
def test_no_write_overtakes_a_large_one(name: str, paxoskv_cluster: sync.LocalCluster) -> None:
    arguments = {"put": [1], "update": [lambda _: 1], "modify": [lambda _: Put(1)], "delete": []}

    async def main() -> None:
        async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
            write = getattr(kv.namespaced("a/"), name)
            await kv.put("a/k", 0)
            for _ in range(10):
                large, small = await asyncio.gather(
                    kv.put("a/k", [0] * 4000), write("k", *arguments[name])
                )
                assert small.ver == large.ver + 1

    asyncio.run(main())
