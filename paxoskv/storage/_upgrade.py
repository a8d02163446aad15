"""The upgrade of a data directory from formats 4 and 5 to format 6.

A format 5 directory is valid in format 6, so only its format mark changes. The mark must be durable
before any new kind of row is written: release 0.2.0 would ignore such rows and lose votes.

Format 4 had no journal; its store used RocksDB's own write-ahead log. Its key rows are the same as
in format 5, but it may also have *bundles*: rows with votes for many keys, not yet applied to the
rows of those keys.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

import cbor2
from rocksdict import AccessType, DBCompressionType, DBRecoveryMode, Options, Rdict

from .._base.identity import Identity
from ..errors import DirectoryError, StoreDamaged, StoreError
from ..limits import MAX_OPEN_TABLES
from ..paxos.messages import NO_TOP
from ._rocks import Database
from .files import exists, read_error
from .journal import Journal
from .records import (
    dump_register,
    dump_summary,
    load_summary,
    owner_row,
    register_name,
    register_of_only,
    registers_prefix,
    summary_name,
)

logger: Final = logging.getLogger(__name__)

_RELEASES: Final = {4: "0.1.0", 5: "0.2.0"}  # the release that wrote each earlier format
_CURRENT: Final = max(_RELEASES) + 1
_WITHOUT_JOURNAL: Final = 4
_IDENTITY: Final = b"identity"
_COUNT: Final = b"keys"
_JOURNAL: Final = b"journal"
_BUNDLE: Final = b"b"  # the first byte of the name of a bundle
_NO_SUMMARY: Final = dump_summary(NO_TOP, NO_TOP, 0, ())  # of a key that has no rows


def upgrade(directory: Path, identity: Identity) -> None:
    """Upgrade a data directory of an earlier format. Any other directory is left unchanged.

    The identity row changes last. Until then the directory has its old format, so an interrupted
    upgrade can simply be repeated. This must run before anything else opens the store, because
    RocksDB mistakes some kinds of corruption in its log for the end of the log.

    Args:
        directory: the data directory. No other process may use it.
        identity: the identity of its acceptor.

    Raises:
        DirectoryError: the store is missing, or belongs to another acceptor.
        StoreDamaged: the data on disk is corrupt.
        StoreError: the disk cannot be read or written at the moment.
    """
    store = directory / "store"
    _empty_logs(store)
    with closing(Database.open(store)) as database:
        (row,) = database.get([_IDENTITY])
        for earlier, release in _RELEASES.items():
            expected = owner_row(identity, earlier)
            if row is None or row[:2] != expected[:2]:  # these bytes hold the format
                continue
            if row != expected:
                raise DirectoryError(
                    f"{store} is the store of another acceptor, or of other members; put back the "
                    "one that was here, or its acceptor.toml"
                )
            if earlier == _WITHOUT_JOURNAL:
                _add_journal(directory, database)
            database.write([(_IDENTITY, owner_row(identity, _CURRENT))])
            database.flush()
            logger.info("upgraded %s: release %s refuses it from now on", directory, release)


def _add_journal(directory: Path, database: Database) -> None:
    """Convert a directory from format 4 to format 5, except for the format mark."""
    with suppress(PermissionError):  # the directory may have another owner
        directory.chmod(0o700)  # release 0.1.0 let others read it
    _unpack_bundles(database)
    Journal.create(directory)
    database.write([(_JOURNAL, bytes(8))])


# --- Bundles ------------------------------------------------------------------------------


def _unpack_bundles(database: Database) -> None:
    """Write the votes in bundles to the rows of their keys, and delete the bundles."""
    for name, bundle in database.rows(_BUNDLE):
        if not name.startswith(_BUNDLE):
            break
        try:
            rows = [*_votes(database, bundle)]
        except (ValueError, TypeError, cbor2.CBORDecodeError) as error:
            raise StoreDamaged(f"the store is damaged: its row {name!r} is no bundle") from error
        database.write([*rows, (name, None)])


def _votes(database: Database, bundle: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows that result from applying the votes in a bundle.

    All votes are for appends at ballot 0. No key occurs twice, and each version is above all other
    versions of its key.

    Raises:
        ValueError, TypeError, CBORDecodeError: the data is not a bundle.
    """
    proposer, serials, keys, vers, values = cbor2.loads(bundle)
    summaries = database.get([*map(summary_name, keys)])
    (data,) = database.get([_COUNT])
    count = cbor2.loads(data or b"")
    for serial, key, ver, value, row in zip(serials, keys, vers, values, summaries, strict=True):
        summary = _NO_SUMMARY if row is None else row
        top, reach, floor, chosen = load_summary(summary)
        prefix = registers_prefix(key)
        only = register_of_only(summary)
        if only is not None:  # with a second version, the first gets a row of its own
            yield register_name(prefix, reach), only
        if ver <= reach:
            raise ValueError(f"it is for version {ver}, and there is version {reach}")
        yield register_name(prefix, ver), dump_register((proposer, serial, value, True, 0), False)
        yield summary_name(key), dump_summary(ver, ver, floor, chosen)
        count += top == NO_TOP
    yield _COUNT, cbor2.dumps(count)


# --- The write-ahead log ------------------------------------------------------------------
#
# A log is a sequence of blocks. A record is one frame within a block, or several frames: first,
# middle and last. RocksDB treats a frame that extends past the end of the file as a torn write, and
# a frame of zeros as block padding. So a flipped bit in a length, or a page of zeros, would make
# RocksDB lose promises silently.

_BLOCK: Final = 32768
_HEAD: Final = Struct("<IHB")  # checksum of kind and payload, length of the payload, kind
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_ENTRIES: Final = Struct("<QI")  # a record's header: number of its first entry, entry count


def _empty_logs(store: Path) -> None:
    """Check a store's logs, and let RocksDB flush their contents to tables.

    Raises:
        StoreDamaged: a write-ahead log or the manifest, which has the same format, is damaged.
        StoreError: this cannot be done at the moment.
    """
    try:
        if not exists(store / "CURRENT") or not _check_logs(store):
            return  # a missing store is reported when it is opened
        _open(store, AccessType.read_write()).close()
    except StoreError:
        raise
    except Exception as error:  # noqa: BLE001 - RocksDB's errors have no class of their own
        if str(error).startswith("Corruption"):
            raise StoreDamaged(f"{store} is damaged: {error}") from None
        raise StoreError(f"{store} cannot be used: {error}") from None


def _open(store: Path, access: AccessType) -> Rdict:
    options = Options(raw_mode=True)
    options.create_if_missing(False)
    options.set_compression_type(DBCompressionType.none())
    options.set_paranoid_checks(True)
    options.set_wal_recovery_mode(DBRecoveryMode.absolute_consistency())
    options.set_max_open_files(MAX_OPEN_TABLES)
    return Rdict(str(store), options, {"default": options}, access)


def _needs_log(store: Path) -> bool:
    """Return whether the write-ahead log may have held data. From format 5 on it is empty."""
    with closing(_open(store, AccessType.read_only())) as rocks:  # or RocksDB would make a new one
        row = rocks.get(_IDENTITY)
    if row is None:
        return True
    stored_format, *_ = cbor2.loads(row)
    return bool(stored_format <= _WITHOUT_JOURNAL)


def _check_logs(store: Path) -> bool:
    """Check the logs for damage, and truncate a record that a crash left half written.

    Returns:
        Whether there is anything in the write-ahead logs.

    Raises:
        StoreDamaged: a log is damaged; the message names it.
    """
    current = store / "CURRENT"
    manifest = store / _read(current).decode("ascii", "replace").removesuffix("\n")
    if not re.fullmatch("MANIFEST-[0-9]+", manifest.name) or not exists(manifest):
        raise StoreDamaged(f"{current} is damaged: there is no file {manifest.name!r}")
    _check_log(manifest, None, numbered=False)
    logs = [log for log in store.glob("*.log") if re.fullmatch("[0-9]+", log.stem)]
    logs.sort(key=lambda log: int(log.stem))
    if not logs and _needs_log(store):
        raise StoreDamaged(f"{store} is damaged: its write-ahead log is gone")
    logs = [log for log in logs if log.stat().st_size]
    number = None
    for log in logs:
        end, number = _check_log(log, number, numbered=True)
        if end < log.stat().st_size:
            if log != logs[-1]:
                raise StoreDamaged(f"{log} is damaged: it ends early")
            os.truncate(log, end)
    return bool(logs)


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise read_error(file, error.strerror or str(error)) from None


def _check_log(log: Path, number: int | None, *, numbered: bool) -> tuple[int, int | None]:
    """Check that a log is intact, except for a final record that a crash may have torn.

    Args:
        log: the file.
        number: the number of the next entry, or None if that is not known.
        numbered: whether its entries have numbers, as in a write-ahead log.

    Returns:
        The offset at which the last complete record ends, and the number of the next entry.

    Raises:
        StoreDamaged: the log is damaged.
    """
    data = _read(log)
    end = at = 0
    begins: bytes | None = None  # the current record's first bytes; None between records
    while at < len(data):
        if _BLOCK - at % _BLOCK < _HEAD.size:  # padding
            at += _BLOCK - at % _BLOCK
            continue
        frame = _frame(data, at)
        if frame is None or (frame.kind in {_FULL, _FIRST}) != (begins is None):
            break
        begins = (begins or b"") + frame.payload[: _ENTRIES.size]
        at = frame.end
        if frame.kind in {_FULL, _LAST}:
            if numbered:
                first, count = _ENTRIES.unpack_from(begins)
                if number not in {None, first}:
                    raise StoreDamaged(f"{log} is damaged, or the log before: no entry {number}")
                number = first + count
            begins, end = None, at
    # Nothing follows a torn record. And if the rest of the file matches the checksum, the record
    # is whole, and only its length is damaged.
    if at < len(data) and (_goes_on(data, at, number) or _matches(data, at, len(data))):
        raise StoreDamaged(f"{log} is damaged at byte {at}")
    return end, number


class _Frame(NamedTuple):
    """A frame of a log.

    Attributes:
        kind: whether it is a whole record, or which part of one.
        payload: its part of the record.
        end: the offset at which it ends.
    """

    kind: int
    payload: bytes
    end: int


def _frame(data: bytes, at: int) -> _Frame | None:
    """Return the frame that begins at an offset, or None if there is no valid one."""
    if len(data) - at < _HEAD.size:
        return None
    _, length, kind = _HEAD.unpack_from(data, at)
    end = at + _HEAD.size + length
    if not _FULL <= kind <= _LAST or end > min(len(data), at - at % _BLOCK + _BLOCK):
        return None
    return _Frame(kind, data[at + _HEAD.size : end], end) if _matches(data, at, end) else None


def _goes_on(data: bytes, bad: int, number: int | None) -> bool:
    """Return whether a record begins anywhere after the valid part of a log.

    This tries each byte of the block where that part ends, and the first byte of each later block.
    Bytes within a value may look like a record; the entry number distinguishes the two.

    Args:
        data: the log.
        bad: the offset at which the valid part ends.
        number: the number of the next entry, or None if it is not known.
    """
    block = bad - bad % _BLOCK + _BLOCK
    for at in [*range(block, len(data), _BLOCK), *range(bad, min(block, len(data)))]:
        frame = _frame(data, at)
        while frame is not None:
            if frame.kind in {_FULL, _FIRST}:
                is_cut = frame.kind == _FIRST and len(frame.payload) < _ENTRIES.size
                if number is None or is_cut:
                    return True
                first = int.from_bytes(frame.payload[:8], "little")
                if len(frame.payload) > _ENTRIES.size and number < first < number + len(data):
                    return True
            frame = _frame(data, frame.end)
    return False


def _matches(data: bytes, at: int, end: int) -> bool:
    """Return whether the frame at an offset matches its checksum if its payload ends at ``end``."""
    if end - at < _HEAD.size:
        return False
    crc = 0xFFFFFFFF
    for byte in data[at + 6 : end]:
        crc = _CRC32C[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    crc ^= 0xFFFFFFFF
    masked, *_ = _HEAD.unpack_from(data, at)
    return bool(masked == ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def _crc32c_table() -> Iterator[int]:
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
        yield crc


_CRC32C: Final = tuple(_crc32c_table())
