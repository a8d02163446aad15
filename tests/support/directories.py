"""Data directories that are cheap to open, and what tests do to those that are in use."""

from __future__ import annotations

import shutil
from contextlib import suppress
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


def copy_in_use(directory: Path, target: Path) -> Path:
    """Copy a directory whose store is open to a new path, and return that.

    RocksDB adds and deletes tables in the background. A plain copy may fail at a deleted table, or
    have a manifest that names a table which it lacks. So this repeats until no file has come, gone
    or grown meanwhile.
    """

    def sizes() -> dict[Path, int]:
        return {each: each.stat().st_size for each in directory.rglob("*")}

    def try_to_copy() -> bool:
        shutil.rmtree(target, ignore_errors=True)
        with suppress(FileNotFoundError, shutil.Error):
            before = sizes()
            shutil.copytree(directory, target)
            return sizes() == before
        return False

    until(try_to_copy)
    return target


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
