"""Simulated disks, for tests of what an acceptor keeps: its journal and its rows.

A :class:`Disk` outlives the process that uses it. A test opens the journal and the rows on it,
calls :meth:`Disk.crash`, and opens them again. Whatever a real disk may do to data that was not
synced, this one does, as its random number generator decides.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from random import Random

import cbor2
from sortedcontainers import SortedDict

from paxoskv.errors import StoreError
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.keys import Keys
from paxoskv.member.storage.records import (
    COUNT,
    JOURNAL,
)
from paxoskv.member.storage.rows import Footprint

SECTOR = 512
"""What a disk writes as a whole, unless the power is cut."""

PAGE = 4096
"""What the system writes as a whole, even if less has changed."""

Interrupt = Callable[[str], None]


class Disk:
    """The disk of one acceptor.

    The files of the journal may be small, but each must hold four of the largest records. So patch
    ``MAX_RECORD_BYTES`` in ``paxoskv.member.storage.journal``.

    Args:
        rng: decides what a crash leaves, and how far the files of the journal are filled.
        file_bytes: the size of each of the two files of the journal, a multiple of ``PAGE``.
        interrupt: called in the middle of each access that changes something, with one of "write",
            "sync" (of the journal), "save" and "flush" (of the rows). If it raises ``OSError``,
            that is what the disk says. Any other exception ends the access there, and comes out of
            the code under test: so a test can crash the process at any point.

    Attributes:
        free: how many bytes its rows report as free; None: that is unknown.
        backlog: why writes to the rows should wait for compaction, or None.
    """

    def __init__(
        self, rng: Random, file_bytes: int, interrupt: Interrupt = lambda access: None
    ) -> None:
        self.rng = rng
        self.interrupt = interrupt
        self.free: int | None = None
        self.backlog: str | None = None
        self._contents = _Content(file_bytes), _Content(file_bytes)
        self.newest = self._contents[0], 0  # where the last record of the journal begins
        self._files: list[File] = []
        self._rows: Rows | None = None
        self._flushed = SortedDict()
        self._batches: list[dict[bytes, bytes | None]] = []  # since the last flush

    def open_journal(self, seed: bytes) -> Journal:
        """Open the journal. One that was open before can no longer write."""
        self._end(files=True)
        for content in self._contents:
            if self.rng.random() < 0.5:
                content.forget_clean()
        first, second = self._files = [
            File(self, Path(f"journal-{number}"), content)
            for number, content in enumerate(self._contents, start=1)
        ]
        return Journal((first, second), seed, self.rng)

    def open_rows(self) -> Rows:
        """Open the store of rows. It has any prefix of the writes since the last flush."""
        self._end(rows=True)
        for batch in self._batches[: self.rng.randint(0, len(self._batches))]:
            _apply(batch, self._flushed)
        self._batches = []
        self._rows = Rows(self, self._flushed.copy())
        return self._rows

    def crash(self, *, power: bool) -> None:
        """End the process, by SIGKILL, or by a power cut.

        Args:
            power: whether the power is cut. Then each sector that was not synced is as it was
                before, or new, or destroyed.
        """
        self._end(files=True, rows=True)
        if power:
            for content in self._contents:
                content.cut_power(self.rng)

    def _end(self, *, files: bool = False, rows: bool = False) -> None:
        if files:
            for file in self._files:
                file.close()
        if rows and self._rows is not None:
            self._rows.close()

    def damage(self, *, readable: bool) -> None:
        """Damage a page of the journal, as no crash does: in every other case the newest one.

        Args:
            readable: whether it can still be read. If not, that is an error.
        """
        content, page = self.newest
        if self.rng.random() < 0.5:
            content = self.rng.choice(self._contents)
            page = self.rng.randrange(0, len(content.disk), PAGE)
        if readable:
            content.disk[page : page + PAGE] = self.rng.randbytes(PAGE)
            content.shown[:] = content.disk
        else:
            content.unreadable = page


class _Content:
    """What is in a file.

    Attributes:
        disk: what is on disk.
        shown: what the system shows, from its page cache.
        unsynced: the sectors that the next sync writes, by their offsets.
        unreadable: the offset of a page that cannot be read, if any.
    """

    def __init__(self, size: int) -> None:
        self.disk = bytearray(size)
        self.shown = bytearray(size)
        self.unsynced: set[int] = set()
        self.unreadable = -PAGE

    def forget_clean(self) -> None:
        """Drop from the page cache what counts as synced. After a failed sync, not all of it is."""
        shown, self.shown = self.shown, self.disk.copy()
        for sector in self.unsynced:
            self.shown[sector : sector + SECTOR] = shown[sector : sector + SECTOR]

    def cut_power(self, rng: Random) -> None:
        new = rng.choice((0.0, 0.5, 0.9, 1.0))
        for sector in sorted(self.unsynced):
            place = slice(sector, sector + SECTOR)
            if rng.random() < 0.1:
                self.disk[place] = rng.randbytes(SECTOR)
            elif rng.random() < new:
                self.disk[place] = self.shown[place]
        self.unsynced.clear()
        self.forget_clean()


class File:
    """A file of a simulated disk, with the methods of ``paxoskv.member.storage.files.File``."""

    def __init__(self, disk: Disk, path: Path, content: _Content) -> None:
        self.path = path
        self.size = len(content.disk)
        self._disk = disk
        self._content = content
        self._closed = False

    def read(self, offset: int, size: int) -> bytes:
        self._check(offset, size)
        if offset - PAGE < self._content.unreadable < offset + size:
            raise OSError(errno.EIO, "Input/output error")
        return bytes(self._content.shown[offset : offset + size])

    def write(self, data: bytes, offset: int) -> None:
        self._check(offset, len(data))
        if offset == self.size - PAGE:  # a mark: so short that only a power cut can tear it
            self._write(data, offset)
            return
        self._disk.newest = self._content, offset // PAGE * PAGE
        half = self._disk.rng.randrange(len(data.rstrip(b"\0")))  # in the record, not its padding
        self._write(data[:half], offset)
        self._disk.interrupt("write")
        self._write(data[half:], offset + half)

    def _write(self, data: bytes, offset: int) -> None:
        end = offset + len(data)
        self._content.shown[offset:end] = data
        self._content.unsynced.update(range(offset // PAGE * PAGE, -(-end // PAGE) * PAGE, SECTOR))

    def sync(self) -> None:
        """Write what is unsynced. If that fails, all of it counts as written, though it is not."""
        self._check(0, 0)
        content = self._content
        sectors = sorted(content.unsynced)
        self._disk.rng.shuffle(sectors)
        half = self._disk.rng.randint(0, len(sectors))
        self._sync(sectors[:half])
        try:
            self._disk.interrupt("sync")
        except OSError:
            content.unsynced.clear()
            raise
        self._sync(sectors[half:])

    def _sync(self, sectors: list[int]) -> None:
        for sector in sectors:
            place = slice(sector, sector + SECTOR)
            self._content.disk[place] = self._content.shown[place]
        self._content.unsynced.difference_update(sectors)

    def close(self) -> None:
        self._closed = True

    def _check(self, offset: int, size: int) -> None:
        assert 0 <= offset <= offset + size <= self.size, "outside of the file"
        if self._closed:
            raise OSError(errno.EBADF, "the process is no more")


class Rows:
    """A store of rows on a simulated disk: see ``Rows`` in ``paxoskv.member.storage.rows``."""

    wants_order = False

    def __init__(self, disk: Disk, rows: SortedDict[bytes, bytes]) -> None:
        self._disk = disk
        self._rows = rows
        self._closed = False

    def get(self, names: Sequence[bytes]) -> list[bytes | None]:
        self._check()
        return [self._rows.get(name) for name in names]

    def write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        batch = dict(rows)
        self._check()
        self._interrupt("save")
        self._disk._batches.append(batch)
        _apply(batch, self._rows)

    def flush(self) -> None:
        self._check()
        self._interrupt("flush")
        self._disk._flushed = self._rows.copy()
        self._disk._batches = []

    def should_reopen(self) -> bool:
        return False

    def resume_compaction(self) -> None:
        pass

    def compaction_input(self) -> int | None:
        return None

    def is_compacting(self) -> bool:
        return self.backlog() is not None

    def shortage(self) -> str | None:
        self._check()
        return None

    def backlog(self) -> str | None:
        self._check()
        return self._disk.backlog

    def rows(
        self, start: bytes, end: bytes | None = None, *, backwards: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        self._check()
        first, last = (None, start) if backwards else (start, None)
        names = [*self._rows.irange(first, last, reverse=backwards)]
        yield from [(name, self._rows[name]) for name in names if end is None or name < end]

    def scrub(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self.rows(start)

    def compact(self, start: bytes) -> bytes | None:
        self._check()
        return None if start else b"s"  # two steps

    def free(self) -> int | None:
        return self._disk.free

    def footprint(self) -> Footprint:
        return Footprint(self.size())

    def size(self) -> int:
        self._check()
        return sum([len(name) + len(data) for name, data in self._rows.items()])

    def close(self) -> None:
        self._closed = True

    def _check(self) -> None:
        if self._closed:
            raise StoreError("the process is no more")

    def _interrupt(self, access: str) -> None:
        try:
            self._disk.interrupt(access)
        except OSError as error:
            raise StoreError(f"the store cannot be used: {error.strerror}") from None


def _apply(batch: dict[bytes, bytes | None], rows: SortedDict[bytes, bytes]) -> None:
    for name, data in batch.items():
        if data is None:
            rows.pop(name, None)
        else:
            rows[name] = data


ME = b"m" * 16


def new_rows(seed: int = 0) -> Rows:
    rows = Disk(Random(seed), PAGE).open_rows()
    rows.write([(COUNT, cbor2.dumps(0)), (JOURNAL, bytes(8))])
    return rows


def checkpoint_all(keys: Keys, number: int) -> None:
    checkpoint = Checkpoint(keys, number)
    while checkpoint.write(3):
        pass
    checkpoint.complete()
