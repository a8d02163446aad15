"""A runaway writer on a real file system is stopped in time, and there is a way out."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from bench.harness.cluster import run_command
from paxoskv import KV, NoSpace, open_kv
from paxoskv.limits import MIB
from tests.member.storage.conftest import engine  # noqa: F401 - a fixture
from tests.support.waiting import eventually

from .tools import Security
from .volumes import member_on


async def run_away(kv: KV, padding: int, value: bytes) -> int:
    """Write new keys until that is refused, and return how many were written."""
    written = 0

    async def write() -> None:
        nonlocal written
        with suppress(NoSpace):
            while True:
                await kv.set(f"junk/{os.urandom(8 + padding // 2).hex()}", 0, value)
                written += 1

    async with trio.open_nursery() as nursery:
        for _ in range(min(500, 2 * MIB // len(value))):
            nursery.start_soon(write)
    return written


async def get_out(kv: KV, *, purge: bool) -> None:
    """Do what the messages say. After a compaction, each pass must delete some keys.

    The number of passes depends on how much was written before the member noticed the shortage.
    """
    left = math.inf
    while True:
        is_done = False
        with suppress(NoSpace):
            await kv.delete_prefix("junk/")
            is_done = True
        assert await kv.compact() == []
        if purge:
            await kv.purge("junk/", enable=True)
        if is_done:
            return
        before, left = left, len([entry.key async for entry in kv.scan("junk/")])
        assert left < before, "the deletion makes no progress"


@pytest.mark.slow
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize(
    ("kind", "padding", "size", "free", "restart"),
    [
        ("tmpfs", 0, 10**6, 236, ()),
        ("ext4", 0, 10**6, 236, ()),
        ("ext4", 0, 1000, 236, ()),
        ("ext4", 0, 20, 96, ()),
        ("tmpfs", 980, 1, 236, ()),
        ("ext4", 980, 1, 236, ("--reserve=9999T",)),
    ],
)
async def test_a_runaway_writer_leaves_room_to_get_out(
    kind: str, padding: int, size: int, free: int, restart: tuple[str, ...], tmp_path: Path
) -> None:
    value = os.urandom(size)
    async with member_on(kind, tmp_path, Security(None)) as (member, volume):
        acceptor = await member.start(options=())
        volume.fill(leave=free * MIB)
        async with open_kv([member.address], timeout=60) as kv, kv.lock("lock", ttl=60):
            written = await run_away(kv, padding, value)
            assert written * (size + 8 * padding + 500) > free * MIB / 8, "it was refused too early"
            await eventually(lambda: "The largest recent writers: '127.0.0.1'" in member.log())
            await acceptor.kill()
            await member.start(options=restart)
            await run_command("backup", str(tmp_path / "backup"), "--cluster", member.address)
            await get_out(kv, purge=size < 100)
            assert [entry async for entry in kv.scan("junk/")] == []
            if not restart:
                await kv.put("after", value)
        assert "cannot serve" not in member.log()
