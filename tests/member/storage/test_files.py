"""Files and syncs, where the file system refuses something."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from paxoskv.errors import StoreDamaged, StoreError
from paxoskv.member.storage import files
from paxoskv.member.storage.files import File, read_error, sync_directory


def test_a_file_that_does_not_fit_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    with pytest.raises(OSError, match="No space left"):
        File.create(tmp_path / "journal-2", 4096)
    assert [*tmp_path.iterdir()] == []


def test_r1_on_macos_only_an_unsupported_full_sync_falls_back_to_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full_sync, fsync = Mock(), Mock()
    monkeypatch.setattr(files, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(files, "fcntl", SimpleNamespace(fcntl=full_sync, F_FULLFSYNC=51))
    monkeypatch.setattr(os, "fsync", fsync)
    sync_directory(tmp_path)
    full_sync.side_effect = OSError(errno.EIO, "Input/output error")
    with pytest.raises(OSError, match="Input/output error"):
        sync_directory(tmp_path)
    fsync.assert_not_called()
    full_sync.side_effect = OSError(errno.ENOTSUP, "Operation not supported")
    sync_directory(tmp_path)
    fsync.assert_called_once()


EIO = OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize(
    ("reads", "volume", "expected"),
    [
        pytest.param([b"first", EIO] * 3, None, StoreDamaged, id="a block stays unreadable"),
        pytest.param([EIO, EIO, b"all", b""], None, StoreError, id="it can be read again"),
        pytest.param(EIO, EIO, StoreError, id="the whole volume fails"),
    ],
)
def test_only_a_block_that_stays_unreadable_is_damage(
    reads: object, volume: object, expected: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = tmp_path / "000012.sst"
    table.touch()
    monkeypatch.setattr(files, "time", Mock())
    monkeypatch.setattr(files, "_sync", Mock(side_effect=volume))
    monkeypatch.setattr(os, "pread", Mock(side_effect=reads))
    error = read_error(table, "Input/output error")
    assert type(error) is expected
    assert f"{table} cannot be read: Input/output error" in str(error)


@pytest.mark.skipif(sys.platform != "linux", reason="it needs a file that has no sync")
def test_a_stray_link_to_a_file_without_sync_is_left_out(tmp_path: Path) -> None:
    (tmp_path / "stray").symlink_to("/proc/self/status")
    with (tmp_path / "stray").open("rb") as file, pytest.raises(OSError, match="Invalid argument"):
        os.fsync(file.fileno())
    files.sync_all(tmp_path)
