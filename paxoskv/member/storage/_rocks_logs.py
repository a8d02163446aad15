"""Checks RocksDB's manifest, its list of tables, each time before a store is opened.

The manifest has the format of a log: a sequence of blocks, in which a record is one fragment, or
several (first, middle and last). RocksDB takes a fragment that extends past the end of the file for
a torn write, and a fragment of zeros for padding. So a flipped bit in a length, or a page of zeros,
would make RocksDB silently drop tables, and with them promises.

This check accepts a manifest that ends early, but refuses a record that is partly zeros. A power
cut can leave such a record if the file system lets a file grow before its data is on disk, as ext4
does with ``data=writeback``. That kind of torn end is therefore treated as damage.

Write-ahead logs have the same format, and get the same check. Only release 0.1.0 wrote to them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

import cbor2
from rocksdict import AccessType, DBCompressionType, DBRecoveryMode, Options, Rdict

from paxoskv.errors import StoreDamaged
from paxoskv.limits import MAX_OPEN_TABLES

from .files import exists, read_error

_FORMAT_WITH_LOG: Final = 4
_BLOCK: Final = 32768
_HEAD: Final = Struct("<IHB")  # checksum of kind and payload, length of the payload, kind
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_ENTRIES: Final = Struct("<QI")  # a record's header: number of its first entry, entry count


def check_logs(store: Path) -> None:
    """Check a store's logs. If a write-ahead log has data, let RocksDB flush that to a table.

    Raises:
        StoreDamaged: the manifest or a write-ahead log is damaged.
        Exception: the errors of RocksDB and of the system, for the caller to translate.
    """
    if _check_logs(store):
        _open(store, AccessType.read_write()).close()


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
    with closing(_open(store, AccessType.read_only())) as rocks:  # or RocksDB would make a new log
        row = rocks.get(b"identity")
    if row is None:
        return True
    stored_format, *_ = cbor2.loads(row)
    return bool(stored_format <= _FORMAT_WITH_LOG)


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
        fragment = _fragment(data, at)
        if fragment is None or (fragment.kind in {_FULL, _FIRST}) != (begins is None):
            break
        begins = (begins or b"") + fragment.payload[: _ENTRIES.size]
        at = fragment.end
        if fragment.kind in {_FULL, _LAST}:
            if numbered:
                first, count = _ENTRIES.unpack_from(begins)
                if number not in {None, first}:
                    raise StoreDamaged(f"{log} is damaged, or the log before: no entry {number}")
                number = first + count
            begins, end = None, at
    # A torn record is the last in its file, so a later record proves damage. So does a checksum
    # that matches the rest of the file: then the record is whole, and only its length is wrong.
    if at < len(data) and (_goes_on(data, at, number) or _matches(data, at, len(data))):
        raise StoreDamaged(f"{log} is damaged at byte {at}")
    return end, number


class _Fragment(NamedTuple):
    """A fragment of a log.

    Attributes:
        kind: whether it is a whole record, or which part of one.
        payload: its part of the record.
        end: the offset at which it ends.
    """

    kind: int
    payload: bytes
    end: int


def _fragment(data: bytes, at: int) -> _Fragment | None:
    """Return the fragment that begins at an offset, or None if there is no valid one."""
    if len(data) - at < _HEAD.size:
        return None
    _, length, kind = _HEAD.unpack_from(data, at)
    end = at + _HEAD.size + length
    if not _FULL <= kind <= _LAST or end > min(len(data), at - at % _BLOCK + _BLOCK):
        return None
    return _Fragment(kind, data[at + _HEAD.size : end], end) if _matches(data, at, end) else None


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
        fragment = _fragment(data, at)
        while fragment is not None:
            if fragment.kind in {_FULL, _FIRST}:
                is_cut = fragment.kind == _FIRST and len(fragment.payload) < _ENTRIES.size
                if number is None or is_cut:
                    return True
                first = int.from_bytes(fragment.payload[:8], "little")
                if len(fragment.payload) > _ENTRIES.size and number < first < number + len(data):
                    return True
            fragment = _fragment(data, fragment.end)
    return False


def _matches(data: bytes, at: int, end: int) -> bool:
    """Return whether the fragment at ``at`` matches its checksum, supposing it ends at ``end``."""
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
