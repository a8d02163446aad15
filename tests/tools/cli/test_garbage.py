"""When the process of an acceptor looks for garbage, and when it returns free memory."""

import gc
import os
import sys
import weakref

import trio

from bench.harness.usage import memory
from paxoskv.tools.cli import _garbage


class Cycle:
    def __init__(self):
        self.me = self


def old_garbage():
    cycle = Cycle()
    gc.collect()
    return weakref.ref(cycle)


async def test_r12_old_garbage_is_looked_for_only_when_there_are_too_many_objects(
    autojump_clock, monkeypatch
):
    garbage = old_garbage()
    monkeypatch.setattr(_garbage, "MAX_OBJECTS", sys.getallocatedblocks() + 50_000)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_garbage.collect_old_objects)
        await trio.sleep(10)
        assert garbage()
        _needed = [object() for _ in range(100_000)]
        await trio.sleep(2)
        assert not garbage()
        garbage = old_garbage()
        await trio.sleep(10)
        assert garbage(), "if that many are needed, it must not look again and again"
        nursery.cancel_scope.cancel()


async def test_the_free_holes_of_the_heap_are_returned_to_the_system(autojump_clock):
    size, count = 50_000, 1000  # each block is too small for a mapping of its own
    blocks = [b"x" * size for _ in range(count)]
    _kept = blocks[::10], blocks[-1]  # so no free space lies at the end of the heap
    del blocks
    before = memory(os.getpid())
    with trio.move_on_after(15):
        await _garbage.collect_old_objects()
    assert memory(os.getpid()) < before - size * count / 2
