"""The manual's procedures for a damaged disk, on a volume with a block that cannot be read."""

from __future__ import annotations

import mmap
import os
import re
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from paxoskv.member.founding.volume import _check_empty
from tests.member.backup.files import read
from tests.member.storage.conftest import engine  # noqa: F401 - a fixture
from tests.tools.cli.documents import ROOT
from tests.tools.cli.shell import command

from .tools import Security, run
from .volumes import member_on

pytestmark = pytest.mark.usefixtures("engine")

KEYS = 100


@asynccontextmanager
async def damaged(folder: Path, part: str) -> AsyncIterator[tuple[Path, Path]]:
    """Yield a volume that is a data directory, and its file with the unreadable block.

    The block is in the store, or in the last record of the journal. btrfs has checksums of its own,
    and answers a flipped bit with an I/O error.
    """
    values = [os.urandom(1000 if part == "journal" else 10_000) for _ in range(KEYS)]
    async with member_on("btrfs", folder, Security(None)) as (member, volume):
        acceptor = await member.start()
        async with member.client() as kv:
            for number, value in enumerate(values):
                await kv.put(f"key/{number:02}", value)
            await (acceptor.kill() if part == "journal" else acceptor.end())
        for file in member.directory.iterdir():
            file.rename(volume.path / file.name)
        member.directory.rmdir()
        member.directory.parent.rmdir()
        needle = values[-1][:16] if part == "journal" else values[50][5000:5016]
        files = volume.path.glob("journal-*" if part == "journal" else "store/*")
        (file,) = (each for each in files if needle in each.read_bytes())
        data = file.read_bytes()
        block = data[data.find(needle) // 4096 * 4096 :][:4096]
        volume.unmount()
        with volume.image.open("r+b") as raw, mmap.mmap(raw.fileno(), 0) as image:
            for at in range(0, len(image), len(block)):
                if image[at : at + len(block)] == block:
                    image[at] ^= 1
        volume.mount()
        with pytest.raises(OSError, match="Input/output error"):
            file.read_bytes()
        yield volume.path, file


def follow(page: str, containing: str, directory: Path) -> str:
    """Run a block of the manual beside a data directory, and return what it prints."""
    blocks = re.findall(r"```(?:ba)?sh\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    (script,) = (each for each in blocks if containing in each)
    script = 'systemctl() { echo "$@"; }\n' + script.replace("/var/lib/paxoskv", str(directory))
    shell = ["bash", "-c", f"exec 2>&1\n{script}"]
    return subprocess.check_output(shell, cwd=directory.parent, text=True, timeout=60)


def rescue(directory: Path, file: Path) -> dict[str, tuple[int, bytes | None]]:
    assert command("backup", str(file), f"--from={directory}").code == 6
    assert command("backup", str(file), f"--from={directory}", "--skip-damaged").code == 6
    latest, summary = read(file.read_bytes())
    assert summary.lacks_keys
    return latest


@pytest.mark.parametrize("part", ["store", "journal"])
async def test_a_copy_of_a_survivor_gives_what_the_original_does(tmp_path: Path, part: str) -> None:
    async with damaged(tmp_path, part) as (directory, file):
        said = follow("docs/backup.md", "conv=noerror", directory)
        assert said.count("\n") == 1, said
        assert f"{file}': Input/output error" in said
        original = rescue(directory, tmp_path / "original")
    assert KEYS - 3 <= len(original) < KEYS
    assert rescue(tmp_path / "survivor", tmp_path / "copied") == original


async def test_a_replacement_leaves_the_old_files_whole(tmp_path: Path) -> None:
    async with damaged(tmp_path, "store") as (directory, _):
        before = rescue(directory, tmp_path / "before")
        assert follow("docs/members.md", "mktemp", directory) == "stop paxoskv\nstart paxoskv\n"
        _check_empty(directory)
        (aside,) = directory.glob("lost+found/*")
        assert rescue(aside, tmp_path / "after") == before
        (delete,) = re.findall("`(rm -r .*?)`", (ROOT / "docs/members.md").read_text())
        run("bash", "-c", delete.replace("/var/lib/paxoskv", str(directory)))
        assert not aside.exists()
