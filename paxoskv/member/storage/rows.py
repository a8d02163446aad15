"""What a store of rows must do. :mod:`.engines` has the two implementations."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from paxoskv._primitives.advice import REPLACE_MEMBER
from paxoskv.errors import DirectoryError

SQLITE_FILE: Final = "rows.sqlite"
SQLITE_LOG: Final = f"{SQLITE_FILE}-wal"
SQLITE_FLUSHED: Final = "flushed"
"""The files of an SQLite store. Unlike RocksDB's tables, they are overwritten in place."""

NOT_COMPACTED: Final = "a damaged store is not compacted; see docs/storage.md#damage-or-a-torn-end"
"""Why a member that has found damage frees no space, and lets tables pile up."""

_ROW_OVERHEAD: Final = 13  # bytes: three lengths, a sequence number, and bits of the Bloom filter
_BLOCK_BYTES, _BLOCK_OVERHEAD = 4096, 32  # RocksDB's default; its checksum, and its index entry

Row = tuple[bytes, bytes]
"""The name and the content of a row."""


class Footprint(NamedTuple):
    """The disk space that a store takes, in bytes.

    Attributes:
        size: that of its data.
        temporary: what a running flush or compaction takes on top of that.
        compaction: the most that one compaction may write before it frees anything.
        name_copies: about how many times its size the name of a new row takes, at the peak.
    """

    size: int
    temporary: int = 0
    compaction: int = 0
    name_copies: int = 2  # the row, and its copy in a compaction


class Rows(Protocol):
    """A store of rows, ordered by name.

    After a crash, the store has the state left by some :meth:`write`, and includes every write
    before the last successful :meth:`flush`.

    All methods raise :class:`StoreError` if the disk fails, and :class:`StoreDamaged` if the data
    is corrupt. If the disk was full, :meth:`write` and :meth:`flush` succeed again a few seconds
    after space is freed. After any other failure of these two, they fail until the store is
    reopened.

    Attributes:
        wants_order: whether a checkpoint should write its keys in sorted order. In random order,
            SQLite writes six times as many bytes for 100,000 keys.
    """

    wants_order: bool

    def get(self, names: Sequence[bytes]) -> list[bytes | None]:
        """Return the rows with these names, in order, None for each that does not exist."""

    def write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Write rows atomically. None deletes a row."""

    def flush(self) -> None:
        """Make all earlier writes durable. This may run in another thread."""

    def should_reopen(self) -> bool:
        """Return whether changes fail although the disk works. This may run in another thread."""

    def backlog(self) -> str | None:
        """Return why further writes should wait for compaction, or None if they need not."""

    def resume_compaction(self) -> None:
        """Undo the ``is_damaged`` of :func:`.open_store`, and retry a compaction that has failed.

        It does nothing while the disk fails or is full, so call it regularly.
        """

    def is_compacting(self) -> bool:
        """Return whether so many tables await compaction that optional flushes should wait."""

    def shortage(self) -> str | None:
        """Return a warning if the disk is full or too full for compaction, or else None."""

    def rows(
        self, start: bytes, end: bytes | None = None, *, backwards: bool = False
    ) -> Iterator[Row]:
        """Yield a snapshot of the rows from the name ``start``, forwards or backwards.

        Only names below ``end`` are read, so rows that were deleted beyond it cost no time.
        """

    def scrub(self, start: bytes) -> Iterator[Row]:
        """Yield the rows from ``start`` as the disk has them, whatever is cached.

        A pass begins at ``b""``, and may be continued by further calls.
        """

    def compact(self, start: bytes) -> bytes | None:
        """Free the space of overwritten and deleted rows in the next part of the store.

        This may run in another thread.

        Returns:
            The name at which the next part starts, or None after the last part.
        """

    def compaction_input(self) -> int | None:
        """Return the bytes that a compaction would read: the :func:`table_bytes` of all rows.

        These include the overwritten and deleted rows. None: a compaction writes no more than it
        frees.
        """

    def size(self) -> int:
        """Return how many bytes there are on disk."""

    def free(self) -> int | None:
        """Return how many bytes are free on the disk, or None if that is unknown."""

    def footprint(self) -> Footprint:
        """Return the disk space that the store takes. This may visit each of its files."""

    def deleted_file(self) -> Path | None:
        """Return a file that the store needs, and that was provably deleted, if any.

        This raises nothing, and may run in another thread, but not beside :meth:`close`.
        """

    def close(self) -> None:
        """Close the store."""


def table_bytes(row: Row, previous: bytes) -> int:
    """Estimate the size of a row in a table of RocksDB, after the row with the name ``previous``.

    A table omits the start that a name shares with the previous one, except in every 16th row and
    at the start of a block. For small values, that is much of the row. The estimate is right to a
    few per cent; if names share many hundreds of bytes, it may be a tenth too low.
    """
    name, data = row
    length = min(len(name), len(previous))
    difference = int.from_bytes(name[:length]) ^ int.from_bytes(previous[:length])
    shared = length - (difference.bit_length() + 7) // 8
    size = _ROW_OVERHEAD + len(name) + len(data) - shared * 15 // 16
    return size + min(size, _BLOCK_BYTES) * (_BLOCK_OVERHEAD + 2 * shared) // _BLOCK_BYTES


def no_store(path: Path) -> DirectoryError:
    """Return the error for an acceptor's directory from which the store has disappeared."""
    return DirectoryError(
        f"{path} has no store any more, and its acceptor has forgotten its promises; "
        f"leave it stopped: the others go on without it. Then {REPLACE_MEMBER}"
    )
