"""Data directories that are cheap to open, and an imitation of a mount that needs no root."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from paxoskv.limits import MIB
from paxoskv.member.storage import journal

from .waiting import until


def use_small_journals(patch: pytest.MonkeyPatch) -> None:
    """Give journals 2 MiB instead of 64, in this process."""
    patch.setattr(journal, "JOURNAL_FILE_BYTES", MIB)
    patch.setattr(journal, "MAX_RECORD_BYTES", MIB // 4)


def put_at(path: Path, other: Path) -> Path:
    """Make a path lead to another directory. Return where the former one is now."""
    hidden = path.rename(path.with_name(f"{path.name}.hidden"))
    other.rename(path)
    return hidden


def delete(directory: Path) -> None:
    """Delete the directory of a running member, which may be creating files there."""
    until(lambda: shutil.rmtree(directory, ignore_errors=True) or not directory.exists())


def fingerprint(directory: Path) -> dict[Path, tuple[int, int, int]]:
    """Return what changes if any file in a directory is created, written, touched or deleted."""
    found = {each: each.stat() for each in (directory, *directory.rglob("*"))}
    return {
        each.relative_to(directory): (status.st_ino, status.st_size, status.st_mtime_ns)
        for each, status in found.items()
    }
