"""File system operations for the data directory and the store."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from paxoskv._system import fcntl
from paxoskv.errors import StoreDamaged, StoreError
from paxoskv.limits import MIB, MIN_FREE_BYTES, WRITE_BUFFER_BYTES

_ZEROS: Final = bytes(MIB)

_REREAD_PAUSES: Final = 0.0, 0.5, 0.5
"""Seconds to wait before each retry of a failed read. After the last, the file is damaged."""

_UNSUPPORTED: Final = {errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY}
"""The errno values with which a file system reports an unsupported operation."""


class File:
    """An open file of fixed size. Its methods raise ``OSError``.

    Attributes:
        path: the file's path.
        size: the file's size in bytes.
    """

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self.size = os.fstat(descriptor).st_size
        self._descriptor = descriptor

    @classmethod
    def open(cls, path: Path) -> File:
        """Open a file, which must exist."""
        return cls(path, os.open(path, os.O_RDWR))

    @classmethod
    def create(cls, path: Path, size: int) -> File:
        """Create a zero-filled file that only its owner may access.

        The file gets its final name once it is complete and synced. The name is durable after the
        next :func:`sync_directory`. The zeros are really written: if space were only reserved, the
        first write to each block would change metadata, and make the following sync much slower.
        """
        unfinished = path.with_name(path.name + ".new")
        unfinished.unlink(missing_ok=True)
        descriptor = os.open(unfinished, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            for offset in range(0, size, len(_ZEROS)):
                _write(descriptor, _ZEROS[: size - offset], offset)
            _sync(descriptor)
            unfinished.rename(path)
            return cls(path, descriptor)
        except BaseException:
            os.close(descriptor)
            with suppress(OSError):
                unfinished.unlink()  # the partial file may be what filled the disk
            raise

    def read(self, offset: int, size: int) -> bytes:
        """Read exactly ``size`` bytes at ``offset``."""
        data = os.pread(self._descriptor, size, offset)
        while len(data) < size:  # pread stops short of a bad block; only the next call fails
            more = os.pread(self._descriptor, size - len(data), offset + len(data))
            if not more:
                raise OSError(errno.EIO, "it is shorter than it was", str(self.path))
            data += more
        return data

    def write(self, data: bytes, offset: int) -> None:
        """Write all of the data at an offset. It is durable after the next :meth:`sync`."""
        _write(self._descriptor, data, offset)

    def sync(self) -> None:
        """Wait until all written data is on disk.

        After a failure, the state on disk is unknown, and the next call may not report the error.
        """
        _sync(self._descriptor)

    def current_size(self) -> int:
        """Return the size in bytes of a file that another writer extends, as SQLite its log."""
        return os.fstat(self._descriptor).st_size

    def is_deleted(self) -> bool:
        """Return whether there is proof that the file was deleted or replaced."""
        return is_deleted(self._descriptor, self.path)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)


def exists(path: Path) -> bool:
    """Return whether a file exists. Unlike ``Path.exists``, never report an error as False.

    Raises:
        OSError: whether the file exists cannot be determined.
    """
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def leads_elsewhere(path: Path, descriptor: int) -> bool:
    """Return whether a path leads to another file than an open one. An error is no proof: False."""
    try:
        # An overlay file system may renumber a file at its first change, so look at it twice.
        before, found, after = os.fstat(descriptor), path.stat(), os.fstat(descriptor)
    except OSError:
        return False
    return not (os.path.samestat(found, before) or os.path.samestat(found, after))


def is_deleted(descriptor: int, path: Path) -> bool:
    """Return whether an open file has no name left, or another file has taken its path.

    An error is no proof, and neither is a link count of 0 alone: some file systems count no links.
    """
    with suppress(OSError):
        if not os.fstat(descriptor).st_nlink and not exists(path):
            return True
    return leads_elsewhere(path, descriptor)


def free_bytes(path: Path) -> int | None:
    """Return the free space on the file system of a path, or None if that is unknown."""
    try:
        total, _, free = shutil.disk_usage(path)
    except OSError:  # the directory was moved, say
        return None
    return free if total else None  # some file systems report only zeros


def disk_shortage(path: Path) -> str | None:
    """Return a message if the file system of a path is full, and otherwise None."""
    free = free_bytes(path)
    if free is not None and free < MIN_FREE_BYTES:
        return f"its disk is full: it needs free space, and has {free // MIB} MiB"
    return None


def why_unwritable(directory: Path) -> str | None:
    """Try to write a file in a directory. Return the system's error message, or None on success."""
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            probe.write(b"?")
    except OSError as error:
        return error.strerror
    return None


def takes_checkpoint(directory: Path) -> bool:
    """Return whether a large file can be written and synced. A small one may fit in a quota."""
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            for offset in range(0, WRITE_BUFFER_BYTES, len(_ZEROS)):
                _write(probe.fileno(), _ZEROS, offset)
            _sync(probe.fileno())
            sync_directory(directory)
    except OSError:
        return False
    return True


def read_error(path: Path, reason: str) -> StoreError:
    """Return the error for a failed read: :class:`StoreDamaged` if the file stays unreadable.

    A failure of the whole volume does not count as damage, because the volume may come back. This
    blocks while it rereads the file, for about a second if the reads keep failing.
    """
    text = f"{path} cannot be read: {reason}"
    try:
        with path.open("rb", buffering=0) as file:
            for pause in _REREAD_PAUSES:
                time.sleep(pause)
                if is_readable(file.fileno()):
                    return StoreError(text)
                sync_directory(path.parent)  # fails if the volume does
    except OSError:
        return StoreError(text)
    return StoreDamaged(text)


def is_readable(descriptor: int) -> bool:
    """Return whether all of an open file can be read."""
    offset = 0
    try:
        while data := os.pread(descriptor, MIB, offset):
            offset += len(data)
    except OSError:
        return False
    return True


def sync_directory(path: Path) -> None:
    """Sync a directory, which makes its entries durable.

    On macOS, this also flushes the drive's cache, where a plain ``fsync`` leaves its data.

    Raises:
        OSError: the directory cannot be synced.
    """
    _sync_path(path, os.O_DIRECTORY)


def sync_all(directory: Path) -> None:
    """Sync a directory, whichever process wrote it: its files, their names, and the path to it.

    Subdirectories are skipped. So are files that cannot be opened or do not support sync, such as
    the target of a stray link: an acceptor does not use those.

    Raises:
        OSError: a sync failed; ``filename`` names the file or directory.
    """
    device = directory.stat().st_dev
    for file in directory.iterdir():
        try:
            if file.is_file():
                _sync_path(file)
        except OSError as error:
            if error.errno not in _UNSUPPORTED | {errno.EACCES, errno.EPERM, errno.ENOENT}:
                raise
    sync_directory(directory)
    for parent in directory.resolve().parents:
        if parent.stat().st_dev != device:
            break
        with suppress(PermissionError):
            sync_directory(parent)


def _sync_path(path: Path, flags: int = 0) -> None:
    descriptor = os.open(path, os.O_RDONLY | flags)
    try:
        _sync(descriptor, metadata=True)
    except OSError as error:
        error.filename = str(path)
        raise
    finally:
        os.close(descriptor)


def _write(descriptor: int, data: bytes, offset: int) -> None:
    written = os.pwrite(descriptor, data, offset)
    while written < len(data):  # a write may be partial, for example on a nearly full disk
        written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)


def _sync(descriptor: int, *, metadata: bool = False) -> None:
    """Sync a file or a directory; its owner, mode and times only if ``metadata`` is true."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)  # fsync leaves data in the drive's cache
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # a second sync would hide a failed one
                raise
            os.fsync(descriptor)
    elif metadata:
        os.fsync(descriptor)
    else:
        os.fdatasync(descriptor)


def write_file(path: Path, text: str) -> None:
    """Create a text file, which must not exist, and sync it. The caller syncs the directory."""
    with path.open("x", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
