"""A runaway writer on a real file system is stopped in time, and there is a way out."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from bench.harness.cluster import run_command
from paxoskv import KV, NoSpace, open_kv
from paxoskv.limits import MIB

from ..storage.conftest import engine  # noqa: F401 - a fixture
from .tools import Security
from .volumes import member_on

SLICE = 100_000
"""After how many deletions the error message advises a purge."""


async def run_away(kv: KV, value: bytes) -> int:
    """Write new keys until that is refused, and return how many were written."""
    begun = written = 0

    async def write() -> None:
        nonlocal begun, written
        with suppress(NoSpace):
            while True:
                begun += 1
                await kv.put(f"junk/{begun // SLICE}/{begun:07}", value)
                written += 1

    async with trio.open_nursery() as nursery:
        for _ in range(min(500, 2 * MIB // len(value))):
            nursery.start_soon(write)
    return written


@pytest.mark.slow
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize(
    ("kind", "size", "free"),
    [("tmpfs", 10**6, 236), ("ext4", 10**6, 236), ("ext4", 1000, 236), ("ext4", 20, 96)],
)
async def test_a_runaway_writer_leaves_room_to_get_out(
    kind: str, size: int, free: int, tmp_path: Path
) -> None:
    value = os.urandom(size)
    async with member_on(kind, tmp_path, Security(None)) as (member, volume):
        acceptor = await member.start(options=())
        volume.fill(leave=free * MIB)
        async with open_kv([member.address], timeout=60) as kv, kv.lock("lock", ttl=60):
            written = await run_away(kv, value)
            assert written * (size + 500) > free * MIB / 8, "it was refused too early"
            assert "The largest recent writers: '127.0.0.1'" in member.log()
            await acceptor.kill()
            await member.start(options=())
            await run_command("backup", str(tmp_path / "backup"), "--cluster", member.address)
            for number in range(written // SLICE + 2):
                written -= await kv.delete_prefix(f"junk/{number}/")
                if size < 100:
                    await kv.purge("junk/", enable=True)
            assert written == 0
            assert await kv.compact() == []
            await kv.put("after", value)
        assert "cannot serve" not in member.log()
