"""The journal of an acceptor: all that changed, on disk before anybody hears of it (R1).

It is two files of fixed size, which are written over in turn. They are filled with zeros once, so
that a sync has nothing to write but the data: that is four times as fast as with a file that grows.
Records are numbered. Each begins in a block of its own, behind the last one or at the start of the
other file. Linux writes whole blocks, so a torn write damages nothing that was written before.

With each record, a *mark* goes to the last block of the other file: a record without a body, with
the number before. It shows that records are missing if a file is wiped from some place on. Nobody
waits for it, so after a power cut it may be an older one, or torn.

The life of a journal:

1. :meth:`Journal.replay` yields all records that the store may lack.
2. The caller saves what they changed to the store, durably, and with it the number of the last one.
3. :meth:`Journal.rotate`. From now on the journal takes records.
4. Once it is ``full``, the caller lets it turn again, and then saves what had changed before. Only
   when that is durable, with the number of the last record before the turn, may it turn once more.

After a crash, the store knows the number of the last record that it needs no more. The next one is
always at the start of a file.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from struct import Struct
from typing import Final
from zlib import crc32

from ..errors import DirectoryError, StoreDamaged, StoreError
from ..limits import JOURNAL_FILE_BYTES, MAX_RECORD_BYTES, MIN_JOURNAL_FILL
from .files import File, exists, sync_directory

BLOCK: Final = 4096
"""Each record begins at a multiple of this."""

NAMES: Final = ("journal-1", "journal-2")
"""The names of the two files in a data directory."""

_HEAD: Final = Struct(">QII")  # number, length of the body, checksum of both and of the body
_NUMBERED: Final = Struct(">QI")
_END_OF_NUMBERS: Final = 2**48  # no journal gets there, but most bytes that are no record look so


class Journal:
    """A journal. It must be replayed to its end, and turned, before it takes records.

    Errors of the system become :class:`StoreError`. After one in :meth:`sync`, nobody knows what is
    on disk: the journal refuses all further records, and the acceptor must start anew.

    Args:
        files: the two files.
        seed: seeds the checksums, so that records of another journal do not count. No client may
            know it, or a value could pass for a record.
        rng: draws how far each file is filled, so that acceptors do not all save at a time.

    Attributes:
        number: the number of the last record.
        share: how much of its room the present file is to use, up to 1.
    """

    def __init__(self, files: tuple[File, File], seed: bytes, rng: Random) -> None:
        self.number = 0
        self.share = 1.0
        self._file, self._other = files
        self._end = self._file.size  # of the last record
        self._most = -1  # how far the file is filled before the journal turns
        self._seed = crc32(seed)
        self._rng = rng
        self._waiting: tuple[File, int, bytes, File] | None = None  # see `sync`
        self._failure = ""

    @staticmethod
    def create(directory: Path) -> None:
        """Make the files of a journal, durably. Those that are there stay as they are.

        Raises:
            StoreDamaged: one is there and was used. So the store is an old copy.
            StoreError: they cannot be made. This may be tried again.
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
    def open(cls, directory: Path, seed: bytes) -> Journal:
        """Open the journal in a data directory.

        Raises:
            DirectoryError: a file is gone.
            StoreDamaged: a file does not have its size.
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
        """Yield the bodies of all records after the one with this number, in order.

        A torn record at the end was never acknowledged, and is left out. What is yielded is on
        disk, unless a sync failed in an earlier life: only the store is sure to keep it.

        Raises:
            StoreDamaged: a record is missing, or a file cannot be read.
            StoreError: a file cannot be synced.
        """
        files = self._file, self._other
        for file in files:
            _sync(file)  # after a kill, some of it may be in the page cache only
        self.number = after
        while True:
            places = (self._file, self._end), (files[0], 0), (files[1], 0)
            for file, start in places:
                record = self._newer(file, start)
                if record is not None and record[0] == self.number + 1:
                    break
            else:
                break
            self.number, body = record
            self._file, self._end = file, _next_block(start + _HEAD.size + len(body))
            yield body
        self._other = files[self._file is files[0]]
        self._check_end()

    def _check_end(self) -> None:
        """Raise an error if there is any newer record or mark than the last, wherever it is."""
        for file in (self._file, self._other):
            for start in range(0, file.size - BLOCK, BLOCK):
                if record := self._newer(file, start):
                    raise StoreDamaged(
                        f"{file.path} has record {record[0]}, but record {self.number + 1} "
                        "before it is missing"
                    )
        for file, other in (self._file, self._other), (self._other, self._file):
            if mark := self._newer(other, other.size - BLOCK):
                raise StoreDamaged(
                    f"{file.path} is damaged: the journal ends with record {self.number}, "
                    f"but record {mark[0]} was on disk"
                )

    def _newer(self, file: File, start: int) -> tuple[int, bytes] | None:
        """Return the number and the body of a record, if a newer one than the last begins there."""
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
        return (number, body) if checksum == self._checksum(number, body) else None

    def _checksum(self, number: int, body: bytes) -> int:
        return crc32(body, crc32(_NUMBERED.pack(number, len(body)), self._seed))

    @property
    def full(self) -> bool:
        """Whether the journal must turn before it takes another record."""
        return self._end > self._most

    def rotate(self) -> None:
        """Go on at the start of the other file, which nobody may need any more.

        The last record may still be on its way to the disk.
        """
        self._file, self._other = self._other, self._file
        self._end = 0
        # The last block is for marks, and no replay may take one for the next record.
        room = self._file.size - 2 * BLOCK - _next_block(_HEAD.size + MAX_RECORD_BYTES)
        self.share = self._rng.uniform(MIN_JOURNAL_FILL, 1.0)
        self._most = int(room * self.share)

    def add(self, body: bytes) -> None:
        """Give the next record its number and its place, without any access to the disk.

        The one before it must be on disk, and the journal must not be full.

        Args:
            body: what the record holds, at most ``MAX_RECORD_BYTES``.

        Raises:
            StoreError: an earlier record may not be on disk.
        """
        self._check()
        assert self._waiting is None, "one record at a time"
        assert not self.full, "the journal must turn first"
        assert len(body) <= MAX_RECORD_BYTES, "the record is too large"
        self.number += 1
        record = self._record(self.number, body)
        self._waiting = self._file, self._end, record, self._other
        self._end += len(record)

    def _record(self, number: int, body: bytes) -> bytes:
        head = _HEAD.pack(number, len(body), self._checksum(number, body))
        # With the rest of its last block, the system need not read that first.
        return b"".join((head, body, bytes(-(len(head) + len(body)) % BLOCK)))

    def sync(self) -> None:
        """Write the record that was added, and wait until it is on disk.

        This may run in another thread, even while the journal turns.

        Raises:
            StoreError: it may not be on disk, or an earlier record may not.
        """
        self._check()
        assert self._waiting is not None, "a record was added"
        file, start, record, other = self._waiting
        try:
            file.write(record, start)
            with suppress(OSError):  # no answer rests on a mark
                other.write(self._record(self.number - 1, b""), other.size - BLOCK)
            file.sync()
        except OSError as error:
            self._failure = f"{file.path} cannot be written: {error.strerror}"
            raise StoreError(self._failure) from None
        self._waiting = None

    def _check(self) -> None:
        if self._failure:
            raise StoreError(self._failure)

    def close(self) -> None:
        """Close the files. It must not run at the same time as :meth:`sync`."""
        for file in (self._file, self._other):
            with suppress(OSError):  # all that matters was synced
                file.close()


def _open(path: Path) -> File:
    try:
        file = File.open(path)
    except FileNotFoundError:
        raise DirectoryError(
            f"{path} is gone, and with it what its acceptor promised last; "
            "leave it stopped: the others go on without it"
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
    """Return the first multiple of the block size that is not below an offset."""
    return -(-offset // BLOCK) * BLOCK
