"""Rebuilds a damaged data directory from its readable parts, for a backup and never to serve it.

The replay of a journal reads and writes the store, and either may fail in a damaged one. So the
readable keys go to a new store, and the readable records are replayed on that.

Only the summaries are read in order. A bad block stops every iterator that passes it, even one that
wants the rows of another table, so all other rows can also be looked up by name.
"""

from __future__ import annotations

import errno
import gc
import logging
import os
import shutil
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from paxoskv._base.identity import Identity
from paxoskv.errors import StoreDamaged, StoreError
from paxoskv.limits import JOURNAL_FILE_BYTES, MIB
from paxoskv.member.storage import records
from paxoskv.member.storage.directory import Directory
from paxoskv.member.storage.disk import SEED, STORE, TOKEN_BASE, Disk
from paxoskv.member.storage.engines import Engine, engine_of, import_error, open_store
from paxoskv.member.storage.journal import BLOCK, NAMES, Journal
from paxoskv.member.storage.keys import Keys
from paxoskv.member.storage.rows import SQLITE_FILE, SQLITE_FLUSHED, SQLITE_LOG, Row, Rows
from paxoskv.paxos.messages import NO_TOP, PURGES

from ._damage import ALL_KEYS, Damage, Gap

logger: Final = logging.getLogger("paxoskv.backup.survivors")

UNREADABLE: Final = errno.EIO, errno.EBADMSG
"""How the system reports a bad sector, and a wrong checksum of the file system."""

_FLUSH_BYTES: Final = 8 * MIB  # of the rows that are written to the new store at a time
_FORMAT_WITH_BUNDLES: Final = 4  # it has votes outside the rows of their keys
_BEYOND: Final = b"\xff"  # sorts above every byte of UTF-8

_MEMBER_ROWS: Final = {
    records.OWNER: "",
    TOKEN_BASE: "",
    SEED: "",
    records.JOURNAL: "",
    records.HISTORY: "",
    records.ATTESTATIONS: "",
    records.FILLING: "whether it is filled, so it may lack any key",
    records.MEMBERSHIP: "its members, so failed writes from before they changed may appear",
    records.PURGING: "what it has purged, so deleted keys may have their values again",
}
"""The rows that a backup needs besides the keys, each with the warning if it is unreadable."""


class Salvage(Disk):
    """The storage of a damaged directory, rebuilt in the empty directory ``target``.

    Args:
        damage: records what is unreadable.

    Raises:
        DirectoryError, StoreError, OSError: as :meth:`.Disk.open`, but not because of damage.
    """

    def __init__(self, source: Directory, target: Path, damage: Damage) -> None:
        super().__init__(target, source.identity)
        gc.collect()  # RocksDB keeps a store locked that it has failed to close, until it is freed
        Disk.create(target, source.identity)
        copied = [_copy(source.bound / name, target / name, JOURNAL_FILE_BYTES) for name in NAMES]
        files = [*filter(Path.is_file, (source.bound / STORE).glob("*"))]
        with closing(open_store(target / STORE)) as new:
            new.write([(records.JOURNAL, bytes(8))])  # if that is lost, all records are replayed
            copy = _copy_files(files, target / "damaged")
            try:
                _copy_store(copy, new, source.identity, damage)
            except StoreDamaged as error:
                reason = error.args[0].replace(f"{copy}", STORE)
                logger.warning("cannot open the store of %s: %s", source.path, reason)
                if (copy / SQLITE_FILE).exists():  # alone, it may be an intact earlier state
                    (copy / SQLITE_LOG).unlink(missing_ok=True)
                    (copy / SQLITE_FLUSHED).write_bytes(bytes(8) + crc32(bytes(8)).to_bytes(4))
                    with suppress(StoreDamaged):
                        _copy_store(copy, new, source.identity, damage)
                damage.gaps, damage.rows = {False: [ALL_KEYS], True: [ALL_KEYS]}, [*_MEMBER_ROWS]
            else:
                for lost in filter(None, map(_MEMBER_ROWS.get, damage.rows)):
                    logger.warning("%s cannot tell %s", source.path, lost)
            seed, record = new.get([SEED, records.JOURNAL])
            self._seed = seed or _seed_of_journal(target)
            new.write([(SEED, self._seed)])
            damage.has_journal = all(copied) and _is_whole(target, seed, record)
            tables = [file for file in files if file.suffix == ".sst"]
            has_gaps = damage.tops or damage.unread(dead=False)
            if tables and has_gaps and not import_error(Engine.ROCKSDB):
                shutil.rmtree(copy)  # RocksDB has deleted any tables that its manifest has lost
                _fill_gaps(_copy_files(tables, target / "repaired"), new, damage)

    def open(self) -> tuple[Keys, Journal]:
        """Open the keys, and a journal that skips its damaged records."""
        keys, journal = super().open()
        journal.close()
        self._journal = _SalvagedJournal.open(self._directory, self._seed)
        return keys, self._journal


class _SalvagedJournal(Journal):
    def replay(self, after: int) -> Iterator[bytes]:
        try:
            yield from super().replay(after)
        except StoreDamaged:
            files = self._file, self._other
            found = [self._newer(f, at) for f in files for at in range(0, f.size - BLOCK, BLOCK)]
            for self.number, body in sorted(filter(None, found)):
                yield body


def _fill_gaps(tables: Path, new: Rows, damage: Damage) -> None:
    """Add what the intact tables have. The gaps stay, because a repair drops data silently."""
    from paxoskv.member.storage.repair import add_intact_tables  # it needs rocksdict

    try:
        for key, ver in add_intact_tables(tables, new, damage.may_be_newer):
            damage.tops.setdefault(key, (ver, True))
    except StoreError as error:
        logger.warning("cannot read the intact tables around the damage: %s", error.args[0])


def _is_whole(directory: Path, seed: bytes | None, record: bytes | None) -> bool:
    """Return whether a journal provably has all records after the one that its store names."""
    if seed and record:
        with suppress(StoreDamaged), closing(Journal.open(directory, seed)) as journal:
            deque(journal.replay(int.from_bytes(record)), maxlen=0)
            return True
    return False


def _seed_of_journal(directory: Path) -> bytes:
    """Return a seed that verifies a journal's records, by running the CRC of a mark backwards.

    No client's value can pass for a mark, whose place is fixed. A damaged mark verifies nothing.
    """
    marks = [(directory / name).read_bytes()[-BLOCK:][:16] for name in NAMES]
    mark = next(filter(any, marks), marks[0])
    state = int.from_bytes(mark[12:]) ^ 0xFFFFFFFF
    for byte in reversed(bytes(4) + mark[:12]):
        for _ in range(8):
            state = state << 1 ^ (0x1DB710641 if state >> 31 else 0)  # CRC-32's polynomial
        state ^= byte
    return (state ^ 0xFFFFFFFF).to_bytes(4, "little")


def _copy_files(files: list[Path], folder: Path) -> Path:
    folder.mkdir()
    for file in files:
        _copy(file, folder / file.name, file.stat().st_size)
    return folder


def _copy(source: Path, target: Path, size: int) -> bool:
    """Copy ``size`` bytes, with zeros for those that are unreadable. Return whether none is."""
    copied = 0
    with target.open("wb") as copy:
        copy.truncate(size)
        with suppress(FileNotFoundError), source.open("rb", buffering=0) as file:
            for offset in range(0, size, BLOCK):
                try:
                    block = os.pread(file.fileno(), min(BLOCK, size - offset), offset)
                except OSError as error:
                    if error.errno not in UNREADABLE:
                        raise
                else:
                    copy.seek(offset)
                    copied += copy.write(block)
    return copied == size


def _get(rows: Rows, name: bytes) -> bytes | None:
    """Return a row, or None if it is missing or damaged."""
    with suppress(StoreDamaged):
        return rows.get([name])[0]
    return None


def _copy_store(path: Path, new: Rows, identity: Identity, damage: Damage) -> None:
    """Copy the readable rows of a store, or raise :class:`StoreDamaged` if it is useless."""
    if engine_of(path) is None:
        raise StoreDamaged("it has no store")
    old = open_store(path)
    try:
        if _get(old, records.OWNER) == records.owner_row(identity, _FORMAT_WITH_BUNDLES):
            raise StoreDamaged("a store of release 0.1.0 must be intact")
        for name in _MEMBER_ROWS:
            try:
                new.write([(name, data) for data in old.get([name]) if data is not None])
            except StoreDamaged:
                damage.rows.append(name)
        _copy_keys(old, new, damage)
    finally:
        with suppress(StoreError):  # a compaction may have met the damage
            old.close()


def _copy_keys(old: Rows, new: Rows, damage: Damage) -> None:
    batch: list[Row] = []
    size = 0
    for dead, gaps in damage.gaps.items():
        for key, summary in _summaries(old, records.summary_name("", dead=dead), gaps):
            for row in _rows_of(old, key, summary, damage, dead=dead):
                batch.append(row)
                size += sum(map(len, row))
            if size >= _FLUSH_BYTES:
                new.write(batch)
                new.flush()
                batch, size = [], 0
    new.write(batch)


def _rows_of(rows: Rows, key: str, summary: bytes, damage: Damage, *, dead: bool) -> list[Row]:
    """Return the rows of a key. If its top is unreadable, they end with an earlier version."""
    name, prefix = records.summary_name(key, dead=dead), records.registers_prefix(key)
    if records.register_of_only(summary) is not None:
        return [(name, summary)]
    with suppress(StoreDamaged):
        return [(name, summary), *rows.rows(prefix, prefix + _BEYOND)]
    top, _, _, chosen = records.load_summary(summary)
    names = {ver: records.register_name(prefix, ver) for ver in {*chosen, top} - {NO_TOP}}
    found = {ver: (each, data) for ver, each in names.items() if (data := _get(rows, each))}
    best = max(found, default=NO_TOP)
    if best < top:
        damage.tops[key] = top, dead
    known = [ver for ver in chosen if ver in found]
    summary = records.dump_summary(best, best, min(known, default=0), known)
    return [(records.summary_name(key), summary), *found.values()]


def _summaries(rows: Rows, kind: bytes, gaps: list[Gap]) -> Iterator[tuple[str, bytes]]:
    """Yield the keys and the content of the readable summaries of a kind, and add the gaps."""
    start, end, last, has_skipped = kind + b"\0", kind + _BEYOND, "", False
    while start < end:
        try:
            for name, summary in rows.rows(start, end):
                key = name[1:].decode()
                if has_skipped:
                    gaps.append((last, key))
                start, last, has_skipped = name + b"\0", key, False
                yield key, summary
            break
        except StoreDamaged:
            if error := _error_at(rows, start, end):
                start, has_skipped = _end_of_damage(rows, start, end, error), True
    if has_skipped:
        gaps.append((last, PURGES))


def _error_at(rows: Rows, start: bytes, end: bytes) -> str:
    try:
        next(rows.rows(start, end), None)
    except StoreDamaged as error:
        return str(error)
    return ""


def _end_of_damage(rows: Rows, start: bytes, end: bytes, error: str) -> bytes:
    """Search, byte by byte, for the first name at which reading no longer fails with this error.

    The engines do not tell where a bad block ends. But another block gives another error.
    """

    def is_past(name: bytes) -> bool:
        return name >= end or (name > start and _error_at(rows, name, end) != error)

    stem = start
    while not is_past(stem + _BEYOND):
        stem = stem[:-1]
    while True:
        names = [stem + bytes([byte]) for byte in range(256)]
        first = bisect_left(names, True, key=is_past)
        if not first or not is_past(names[first - 1] + _BEYOND):
            return names[first]
        stem = names[first - 1]
