"""An acceptor's journal (write-ahead log): changes are synced to disk before the reply (R1).

The journal is two fixed-size files that are overwritten alternately. They are zero-filled once, so
that a sync writes no metadata, which is four times as fast as syncing a growing file. Records are
numbered. Each starts in a new block, after the previous record or at the start of the other file.
Linux writes whole blocks, so a torn write cannot damage an earlier record.

A record is its number (8 bytes, big-endian), the length of its body (4), a CRC-32 of these and the
body (4), and the body. That is CBOR, ``[keep, [[client, frame], …]]``: the frames that changed
state, verbatim, and how many versions of a key were kept then. If the client is ``b"witness"``, the
item is the row ``member attestations`` instead. Replaying a frame is harmless: a refused request is
refused again, and a change that the rows already contain is not repeated.

With each record, a *mark* is written to the last block of the other file: an empty record with the
previous record's number. It reveals missing records if a file is wiped from some offset on. The
mark is not synced, so after a power failure it may be stale or torn.

Life cycle:

1. :meth:`Journal.replay` yields all records that the store may lack.
2. The caller checkpoints their changes durably, together with the last record's number.
3. After :meth:`Journal.rotate`, the journal accepts records.
4. Once the journal is ``full``, the caller rotates it and checkpoints the earlier changes, with the
   number of the last record before the rotation. The next rotation must wait until that checkpoint
   is durable.

After a crash, the store has the number of the last checkpointed record. The next record is always
at the start of a file.

Only the other members can notice damage to the very last record, or that both files were wiped
(:mod:`.history`).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from struct import Struct
from typing import Final, NamedTuple, Self
from zlib import crc32

from paxoskv._primitives.advice import REPLACE_MEMBER
from paxoskv.errors import DirectoryError, StoreDamaged, StoreError
from paxoskv.limits import JOURNAL_FILE_BYTES, MAX_FRAME_BYTES, MAX_GROUP_COMMIT_BYTES, MIB

from .files import File, exists, sync_directory

MAX_RECORD_BYTES: Final = 8 * MIB
"""The largest journal record. A file is full when another record might not fit."""
assert MAX_RECORD_BYTES <= JOURNAL_FILE_BYTES // 4
assert MAX_GROUP_COMMIT_BYTES + MAX_FRAME_BYTES + MIB < MAX_RECORD_BYTES

MIN_JOURNAL_FILL: Final = 0.6
"""The journal rotates at a random fraction, between this and 1, of its capacity or of
``MAX_DIRTY_KEYS``. All acceptors get the same requests, and would otherwise checkpoint at the same
moment."""

BLOCK: Final = 4096
"""Each record begins at a multiple of this."""

NAMES: Final = ("journal-1", "journal-2")
"""The names of the two files in a data directory."""

_HEAD: Final = Struct(">QII")  # number, length of the body, checksum of both and of the body
_NUMBERED: Final = Struct(">QI")
_END_OF_NUMBERS: Final = 2**48  # never reached; rejects most garbage before the checksum


class _Record(NamedTuple):
    number: int
    body: bytes


class Journal:
    """A journal. It must be fully replayed and then rotated before it accepts records.

    OS errors become :class:`StoreError`. After an error in :meth:`sync`, the state on disk is
    unknown: the journal rejects all further records, and the acceptor must restart.

    Args:
        files: the two files.
        seed: seeds the checksums, so that another journal's records are invalid here. It must be
            secret from clients, or a crafted value could pass for a record.
        rng: randomizes how far each file is filled, so that acceptors do not checkpoint together.

    Attributes:
        number: the number of the last record.
        share: the fraction of the current file's capacity to fill, at most 1.
    """

    def __init__(self, files: tuple[File, File], seed: bytes, rng: Random) -> None:
        self.number = 0
        self.share = 1.0
        self._file, self._other = files
        self._end = self._file.size  # of the last record
        self._most = -1  # the journal is full beyond this offset
        self._seed = crc32(seed)
        self._rng = rng
        self._waiting: tuple[File, int, bytes, File] | None = None  # see `sync`
        self._failure = ""

    @staticmethod
    def create(directory: Path) -> None:
        """Create the journal files durably. Existing files are left unchanged.

        Raises:
            StoreDamaged: an existing file has records, so the store is an outdated copy.
            StoreError: the files cannot be created. The call may be retried.
        """
        for name in NAMES:
            path = directory / name
            try:
                if not exists(path):
                    File.create(path, JOURNAL_FILE_BYTES).close()
                sync_directory(directory)
                with closing(_open(path)) as file:
                    was_used = any(file.read(0, _HEAD.size))
            except OSError as error:
                raise StoreError(f"{path} cannot be made: {error.strerror}") from None
            if was_used:
                raise StoreDamaged(f"{path} has records, but the store is older than the journal")

    @classmethod
    def open(cls, directory: Path, seed: bytes) -> Self:
        """Open the journal in a data directory.

        Raises:
            DirectoryError: a file is missing.
            StoreDamaged: a file has the wrong size.
            StoreError: a file cannot be opened at the moment.
        """
        files = list[File]()
        try:
            for path in (directory / name for name in NAMES):
                files.append(_open(path))
        except BaseException:
            for file in files:
                file.close()
            raise
        first, second = files
        return cls((first, second), seed, Random())  # noqa: S311 - no secret

    def replay(self, after: int) -> Iterator[bytes]:
        """Yield, in order, the bodies of all records numbered above ``after``.

        A torn final record was never acknowledged and is skipped. Yielded records are on disk,
        unless a sync failed in an earlier incarnation: only a checkpoint makes them surely durable.

        Raises:
            StoreDamaged: a record is missing, or a file cannot be read.
            StoreError: a file cannot be synced.
        """
        files = self._file, self._other
        for file in files:
            _sync(file)  # after a kill, some data may be only in the page cache
        self.number = after
        while True:
            candidates = (self._file, self._end), (files[0], 0), (files[1], 0)
            for file, start in candidates:
                record = self._newer(file, start)
                if record is not None and record.number == self.number + 1:
                    break
            else:
                break
            self.number, body = record
            self._file, self._end = file, _next_block(start + _HEAD.size + len(body))
            yield body
        self._other = files[self._file is files[0]]
        self._check_end()

    def _check_end(self) -> None:
        """Raise if either file has a record or mark newer than the last replayed record."""
        for file in (self._file, self._other):
            for start in range(0, file.size - BLOCK, BLOCK):
                if record := self._newer(file, start):
                    raise StoreDamaged(
                        f"{file.path} has record {record.number}, but record {self.number + 1} "
                        "before it is missing"
                    )
        for file, other in (self._file, self._other), (self._other, self._file):
            if mark := self._newer(other, other.size - BLOCK):
                raise StoreDamaged(
                    f"{file.path} is damaged: the journal ends with record {self.number}, "
                    f"but record {mark.number} was on disk"
                )

    def _newer(self, file: File, start: int) -> _Record | None:
        """Return the number and body of the record at ``start``, if it is valid and newer."""
        try:
            if start >= file.size:
                return None
            head = file.read(start, _HEAD.size)
            number, length, checksum = _HEAD.unpack(head)
            if not self.number < number < _END_OF_NUMBERS or length > MAX_RECORD_BYTES:
                return None
            start += _HEAD.size
            if start + length > file.size:
                return None
            body = file.read(start, length)
        except OSError as error:
            raise StoreDamaged(f"{file.path} cannot be read: {error.strerror}") from None
        return _Record(number, body) if checksum == self._checksum(number, body) else None

    def _checksum(self, number: int, body: bytes) -> int:
        return crc32(body, crc32(_NUMBERED.pack(number, len(body)), self._seed))

    @property
    def full(self) -> bool:
        """Whether the journal must rotate before it accepts another record."""
        return self._end > self._most

    def rotate(self) -> None:
        """Continue at the start of the other file, whose records must all be checkpointed.

        The last record's sync may still be in progress.
        """
        self._file, self._other = self._other, self._file
        self._end = 0
        # The last block is reserved for marks; replay must never mistake one for the next record.
        room = self._file.size - 2 * BLOCK - _next_block(_HEAD.size + MAX_RECORD_BYTES)
        self.share = self._rng.uniform(MIN_JOURNAL_FILL, 1.0)
        self._most = int(room * self.share)

    def add(self, body: bytes) -> None:
        """Assign the next record its number and offset, without any disk I/O.

        The previous record must be synced, and the journal must not be full.

        Args:
            body: the record's payload, at most ``MAX_RECORD_BYTES``.

        Raises:
            StoreError: an earlier record may not be on disk.
        """
        self._check()
        assert self._waiting is None, "one record at a time"
        assert not self.full, "the journal must rotate first"
        assert len(body) <= MAX_RECORD_BYTES, "the record is too large"
        self.number += 1
        record = self._record(self.number, body)
        self._waiting = self._file, self._end, record, self._other
        self._end += len(record)

    def _record(self, number: int, body: bytes) -> bytes:
        head = _HEAD.pack(number, len(body), self._checksum(number, body))
        # Pad to a whole block, so that the kernel need not read the last block first.
        return b"".join((head, body, bytes(-(len(head) + len(body)) % BLOCK)))

    def sync(self) -> None:
        """Write the record that was added, and wait until it is on disk.

        This may run in another thread, even during :meth:`rotate`.

        Raises:
            StoreError: this record or an earlier one may not be on disk.
        """
        self._check()
        assert self._waiting is not None, "a record was added"
        file, start, record, other = self._waiting
        try:
            file.write(record, start)
            with suppress(OSError):  # no reply depends on a mark
                other.write(self._record(self.number - 1, b""), other.size - BLOCK)
            file.sync()
        except OSError as error:
            self._failure = f"{file.path} cannot be written: {error.strerror}"
            raise StoreError(self._failure) from None
        self._waiting = None

    def _check(self) -> None:
        if self._failure:
            raise StoreError(self._failure)

    def deleted_file(self) -> Path | None:
        """Return a file that was provably deleted, if any. This may run in another thread."""
        return next((file.path for file in (self._file, self._other) if file.is_deleted()), None)

    def close(self) -> None:
        """Close the files. This must not run concurrently with :meth:`sync`."""
        for file in (self._file, self._other):
            with suppress(OSError):  # all acknowledged records are already synced
                file.close()


def _open(path: Path) -> File:
    try:
        file = File.open(path)
    except FileNotFoundError:
        raise DirectoryError(
            f"{path} is gone, and with it what its acceptor promised last; "
            f"leave it stopped: the others go on without it. Then {REPLACE_MEMBER}"
        ) from None
    except OSError as error:
        raise StoreError(f"{path} cannot be opened: {error.strerror}") from None
    if file.size != JOURNAL_FILE_BYTES:
        file.close()
        raise StoreDamaged(f"{path} has {file.size} bytes instead of {JOURNAL_FILE_BYTES}")
    return file


def _sync(file: File) -> None:
    try:
        file.sync()
    except OSError as error:
        raise StoreError(f"{file.path} cannot be synced: {error.strerror}") from None


def _next_block(offset: int) -> int:
    """Round an offset up to a multiple of the block size."""
    return -(-offset // BLOCK) * BLOCK
