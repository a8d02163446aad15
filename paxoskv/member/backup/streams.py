"""Backups that go to a pipe, or come from one.

A pipe cannot be rewound, but an online backup starts over if a member fails, and ``bootstrap``
reads its backup once for each member. So both work on a temporary file. That file has no name, so
it is gone however the process ends.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BufferedRandom, BytesIO, UnsupportedOperation
from typing import IO, Final

from paxoskv.limits import MIB

from .file import BackupError, BackupReader

_CHUNK_BYTES: Final = MIB


@contextmanager
def temporary_file() -> Iterator[BufferedRandom]:
    """Yield an empty file, which lasts as long as the ``with`` block.

    Raises:
        BackupError: the file cannot be made, or the block has raised ``OSError``. Only a
            ``BrokenPipeError`` passes unchanged, since no file causes one.
    """
    try:
        with tempfile.TemporaryFile() as file:
            yield file
    except BrokenPipeError:
        raise
    except OSError as error:
        raise BackupError(
            f"cannot keep the backup in a temporary file: {error.strerror}; set TMPDIR to a "
            "writable directory with room for it (in a container, mount a volume at /tmp)"
        ) from None


def receive(stream: IO[bytes], name: str, file: IO[bytes]) -> None:
    """Copy a backup from the stream called ``name`` to an empty file, and rewind the file.

    Raises:
        BackupError: the stream cannot be read, or does not begin like a backup.
        OSError: the file cannot be written.
    """

    def read() -> bytes:
        try:
            return stream.read(_CHUNK_BYTES)
        except OSError as error:
            raise BackupError(f"cannot read {name}: {error.strerror}") from None

    chunk = read()
    BackupReader(BytesIO(chunk), name)  # refuse other input before it fills the disk
    while chunk:
        file.write(chunk)
        chunk = read()
    file.seek(0)


def send(file: IO[bytes], stream: IO[bytes], name: str) -> None:
    """Copy a whole file to the stream called ``name``, durably if that is a regular file.

    Raises:
        BackupError: the stream cannot be written.
        BrokenPipeError: its reader has gone.
    """
    file.seek(0)
    try:
        while chunk := file.read(_CHUNK_BYTES):
            while chunk:  # with PYTHONUNBUFFERED, standard output may take only a part
                chunk = chunk[stream.write(chunk) :]
        stream.flush()
        with suppress(UnsupportedOperation):  # a stream in memory has no descriptor
            if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                os.fsync(stream.fileno())
    except BrokenPipeError:
        raise
    except OSError as error:
        raise BackupError(
            f"cannot write to {name}: {error.strerror}; discard what was written"
        ) from None
