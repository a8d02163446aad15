"""What a member remembers across restarts about the health of its store.

The record is one small file beside the store. Its *name* says whether damage was found: a rename
cannot be torn, and needs no room on a full disk. Its content says how far scrubbing has got, and is
not synced: if it is torn, the pass only begins again.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from struct import Struct
from threading import Lock
from typing import Final
from zlib import crc32

from paxoskv._base.tasks import leaves
from paxoskv.errors import StoreDamaged

from .files import exists, sync_directory

logger: Final = logging.getLogger("paxoskv.storage.disk")

SCRUBBED: Final = "scrubbed"
DAMAGED: Final = "damaged"

_CONTENT: Final = Struct(">d256p")  # a longer position is cut, which only repeats some rows


class ScrubRecord:
    """Whether the store is known to be damaged, and how far scrubbing has got.

    Args:
        directory: the data directory; None: nothing is stored.

    Attributes:
        is_damaged: whether damage was found, and no whole pass has succeeded since.
        position: the name of the row at which the pass goes on; b"" before a pass.
        completed: the Unix time at which the last pass without an error ended; 0 if none has.
        file: where the record is stored, or None.

    Raises:
        OSError: whether there is a record of damage cannot be determined.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self.is_damaged, self.position, self.completed = False, b"", 0.0
        self.file: Path | None = None
        self._lock = Lock()
        if directory is not None:
            self.is_damaged = exists(directory / DAMAGED)
            self.file = directory / (DAMAGED if self.is_damaged else SCRUBBED)
            with suppress(OSError):
                # Only here: if it came back in a directory that was emptied, `start` would refuse.
                self.file.touch(0o600)
                data = self.file.read_bytes()
                if data == _with_checksum(content := data[: _CONTENT.size].ljust(_CONTENT.size)):
                    self.completed, position = _CONTENT.unpack(content)
                    if not self.is_damaged:  # otherwise the position may be past the damage
                        self.position = position

    def advance(self, position: bytes) -> None:
        """Note that the rows up to a position were read without an error; b"": all of them."""
        self.position = position
        if not position:
            self.is_damaged, self.completed = False, time.time()

    def note_damage(self) -> None:
        """Note damage, and store that at once if the disk allows it."""
        self.is_damaged, self.position = True, b""
        try:
            self.save()
        except OSError as error:
            if self.file is not None and self.file.name != DAMAGED:
                logger.warning("a restart will forget the damage: %s", error.strerror)

    @contextmanager
    def noting_damage(self) -> Iterator[None]:
        """Note the damage if a block raises ``StoreDamaged``, even in an exception group."""
        try:
            yield
        except BaseException as error:
            if any(isinstance(each, StoreDamaged) for each in leaves(error)):
                self.note_damage()
            raise

    def save(self) -> None:
        """Store the attributes, or raise ``OSError``. This may run in another thread."""
        with self._lock:
            if self.file is None:
                return
            wanted = self.file.with_name(DAMAGED if self.is_damaged else SCRUBBED)
            if wanted != self.file:
                self.file.replace(wanted)
                self.file = wanted
                sync_directory(wanted.parent)
            with wanted.open("r+b") as file:
                file.write(_with_checksum(_CONTENT.pack(self.completed, self.position)))


def _with_checksum(content: bytes) -> bytes:
    return content + crc32(content).to_bytes(4)
