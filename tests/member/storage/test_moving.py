"""A data directory that is copied in two passes around a clean stop has every vote."""

from __future__ import annotations

import resource
import shutil
import sys
import time
from pathlib import Path

import pytest
import trio

from bench.harness.cluster import acceptor_processes, start_acceptor
from paxoskv import Entry, open_kv
from tests.support.directories import copy_in_use


def size_and_second(file: Path) -> tuple[int, int]:
    """Return what ``rsync`` compares."""
    stat = file.stat()
    return stat.st_size, int(stat.st_mtime)


@pytest.mark.slow
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("disk", ["working", "full"])
async def test_r10_a_second_pass_misses_no_vote(disk: str, tmp_path: Path) -> None:
    if disk == "full" and sys.platform != "linux":
        pytest.skip("only Linux can limit the files of another process")
    async with acceptor_processes(1) as acceptors:
        old, new = acceptors[0].directory, tmp_path / "copy"
        async with open_kv([acceptors[0].address]) as kv:
            await kv.put("foo", "old")
            await trio.sleep(1.02 - time.time() % 1)  # so that the stop comes in the same second
            for file in old.rglob("*"):  # as if a checkpoint had just ended
                file.touch()
            copy_in_use(old, new)
            await kv.put("foo", "acknowledged")
        # As if the first pass and the last write had come in the same second.
        # The names and sizes are those of the copy: a checkpoint may have added a table since.
        seen = {
            file: (copy.stat().st_size, int(file.stat().st_mtime))
            for file in old.rglob("*")
            if (copy := new / file.relative_to(old)).is_file()
        }
        if disk == "full":
            resource.prlimit(acceptors[0].process.pid, resource.RLIMIT_FSIZE, (0, 0))
        assert await acceptors[0].end() == 0
        for file in old.rglob("*"):
            # A last write of hints may change the journal's time by chance; do not count on it.
            is_needed = disk == "full" or not file.name.startswith("journal")
            if file.is_file() and is_needed and seen.get(file) != size_and_second(file):
                shutil.copy2(file, new / file.relative_to(old))
        acceptors[0] = await start_acceptor(new)
        async with open_kv([acceptors[0].address]) as kv:
            assert await kv.get("foo") == Entry("foo", 1, "acknowledged")
