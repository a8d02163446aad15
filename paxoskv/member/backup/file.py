"""The backup file. ``docs/storage.md`` specifies the format.

A file is one line of text and a sequence of blocks. Each block ends with the SHA-256 of everything
before it, so a reader can trust a block before it has seen the rest, and detects missing blocks.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from hashlib import sha256
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, TypeAlias

from paxoskv._base.arguments import check_key
from paxoskv._base.strictcbor import NO_TAGS, decode_one, encode_one
from paxoskv.errors import PaxosKVError, ProtocolError, TooLarge
from paxoskv.limits import KIB, MAX_ENCODED_VALUE_BYTES, MAX_VERSION, MIB
from paxoskv.wire.fields import identifier, integer

FORMAT: Final = 1
"""The version of the file format."""

MAX_BLOCK_BYTES: Final = 4 * MIB
"""The longest block that is read."""

_FULL_BLOCK: Final = 256 * KIB  # a block ends with the item that reaches this size
_ITEM_BYTES: Final = 32  # the overhead of an item, besides its key and its value
_DEPTH: Final = 3  # the nesting depth of the arrays in a block
_LENGTH_BYTES: Final = 4
_MAGIC: Final = b"paxoskv backup, format %d\n"
_ANY_MAGIC: Final = re.compile(rb"paxoskv backup, format ([0-9]{1,6})\n")
_MAX_MAGIC_BYTES: Final = 32

BackupEntry: TypeAlias = tuple[str, int, bytes | None]
"""An entry in a backup: a key, a version, and its encoded value, or None for a tombstone."""


class BackupError(PaxosKVError):
    """A backup cannot be written, read or restored; the message says what to do."""


class Guarantee(StrEnum):
    """What a backup is known to contain."""

    SNAPSHOT = "snapshot"
    """Every key as it was at one moment during the backup. The uncertain keys may be slightly
    older."""

    ACKNOWLEDGED = "acknowledged"
    """Every write that was acknowledged before the backup began, or a later version of its key.
    The uncertain keys are left out, because the members disagree on them."""

    SURVIVORS = "survivors"
    """The latest version on any surviving acceptor. Uncertain keys are based only on votes, or
    the acceptors disagree on them."""


class Header(NamedTuple):
    """Where a backup comes from.

    Attributes:
        cluster: the id of the cluster.
        token_base: the token base of that cluster.
        created: when the backup began, in microseconds since 1970.
    """

    cluster: bytes
    token_base: int
    created: int


class BackupSummary(NamedTuple):
    """What a finished backup contains.

    Attributes:
        guarantee: the consistency guarantee of the backup.
        entries: the number of entries. A key may have several, of which the highest version counts.
        uncertain: the number of keys that are listed as uncertain; see :class:`Guarantee`.
        lacks_keys: whether some keys may be missing. The guarantee holds only for the others.
    """

    guarantee: Guarantee
    entries: int
    uncertain: int
    lacks_keys: bool = False


def now() -> int:
    """Return the time in microseconds since 1970."""
    return round(time.time() * 1e6)


class BackupWriter:
    """Writes a backup to a seekable file. All methods may raise ``OSError``.

    Attributes:
        lacks_keys: the caller sets this if keys may be missing. The file then has a mark that says
            so, and replaces no other.
        may_lack_writes: the caller sets this if acknowledged writes may be missing.
        guarantee: what :meth:`finish` was given.
        path: where :func:`.writing` has put the finished file.
        why_kept: why :func:`.writing` has kept the earlier backup instead of replacing it, if so.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self.path, self.guarantee = Path(), Guarantee.ACKNOWLEDGED
        self._file = file
        self.why_kept: str | None = None
        self._reset()

    def _reset(self) -> None:
        self.lacks_keys = self.may_lack_writes = False
        self._hash = sha256()
        self._items: dict[str, list[object]] = {"entries": [], "uncertain": []}  # not written yet
        self._size = 0  # of these items
        self._entries = self._uncertain = 0

    def begin(self, cluster: bytes, token_base: int) -> None:
        """Begin the backup of a cluster. Whatever was written before is discarded."""
        self._reset()
        self._file.seek(0)
        self._file.truncate()
        self._write(_MAGIC % FORMAT)
        self._write_block("header", cluster, token_base, now())

    def add(self, key: str, ver: int, value: bytes | None) -> None:
        """Add an entry."""
        self._entries += 1
        self._buffer("entries", (key, ver, value), 4 * len(key) + len(value or b""))

    def add_uncertain(self, key: str) -> None:
        """List a key as uncertain."""
        self._uncertain += 1
        self._buffer("uncertain", key, 4 * len(key))

    def finish(self, guarantee: Guarantee) -> BackupSummary:
        """End the backup. Without this call, the file counts as truncated."""
        self._flush()
        if self.lacks_keys:  # earlier releases read an empty list, but never write one
            self._write_block("uncertain", [])
        self._write_block("end", guarantee.value, self._entries, self._uncertain)
        self.guarantee = guarantee
        return BackupSummary(guarantee, self._entries, self._uncertain, self.lacks_keys)

    def _buffer(self, kind: str, item: object, size: int) -> None:
        self._items[kind].append(item)
        self._size += _ITEM_BYTES + size
        if self._size >= _FULL_BLOCK:
            self._flush()

    def _flush(self) -> None:
        for kind, items in self._items.items():
            if items:
                self._write_block(kind, items)
                items.clear()
        self._size = 0

    def _write_block(self, *fields: object) -> None:
        body = encode_one(fields)
        self._write(len(body).to_bytes(_LENGTH_BYTES) + body)
        self._write(self._hash.digest())

    def _write(self, data: bytes) -> None:
        self._hash.update(data)
        self._file.write(data)


class BackupReader:
    """Reads a backup once, from start to end. The file may be a pipe.

    Args:
        file: the open file.
        name: the name of the file in error messages.

    Attributes:
        header: where the backup comes from.
        summary: what it contains; None until :meth:`batches` has read and checked all of it.

    Raises:
        BackupError: the file is not a backup, has another format, is truncated or damaged, or
            cannot be read. :meth:`batches` raises it too.
    """

    def __init__(self, file: IO[bytes], name: str) -> None:
        self.summary: BackupSummary | None = None
        self._file = file
        self._name = name
        self._hash = sha256()
        self._offset = 0
        with self._checking():
            self._read_magic()
            match self._read_block():
                case ["header", cluster, token_base, created]:
                    self.header = Header(identifier(cluster), _number(token_base), _number(created))
                case _:
                    raise ValueError("it has no header")

    def batches(self) -> Iterator[list[BackupEntry]]:
        """Yield all entries, a block at a time."""
        entries, uncertain, lacks_keys = 0, 0, False
        while self.summary is None:
            batch: list[BackupEntry] = []
            with self._checking():
                match self._read_block():
                    case ["entries", list(items)]:
                        batch = [*_entries(items)]
                        entries += len(batch)
                    case ["uncertain", list(keys)]:
                        uncertain += len(keys)
                        lacks_keys |= not keys
                    case ["end", guarantee, *counts] if counts == [entries, uncertain]:
                        if self._file.read(1):
                            raise ValueError("there is data after its end")
                        guarantee = Guarantee(guarantee)
                        self.summary = BackupSummary(guarantee, entries, uncertain, lacks_keys)
                    case _:
                        raise ValueError("a block is of an unknown kind, or has wrong counts")
            if batch:
                yield batch

    def verify(self) -> BackupSummary:
        """Check whatever is still unread, and return the summary."""
        for _ in self.batches():
            pass
        assert self.summary is not None, "it was read to its end"
        return self.summary

    def checksum(self) -> bytes:
        """Check whatever is still unread, and return the SHA-256 of the whole file."""
        self.verify()
        return self._hash.digest()

    def _read_magic(self) -> None:
        line = self._file.readline(_MAX_MAGIC_BYTES)
        magic = _ANY_MAGIC.fullmatch(line)
        if not line:
            raise BackupError(f"{self._name} is empty, and not a paxoskv backup")
        if magic is None and (_MAGIC % FORMAT).startswith(line):
            raise EOFError
        if magic is None:
            raise BackupError(
                f"{self._name} is not a paxoskv backup, or its first bytes are damaged; give a "
                "file that `paxoskv backup` has written (decompress it first, if you compressed it)"
            )
        if int(magic[1]) != FORMAT:
            raise BackupError(
                f"{self._name} has backup format {int(magic[1])}, and this release of paxoskv "
                f"reads format {FORMAT}; restore it with the release that wrote it"
            )
        self._hash.update(line)
        self._offset = len(line)

    def _read_block(self) -> Any:
        length = int.from_bytes(self._read(_LENGTH_BYTES))
        if length > MAX_BLOCK_BYTES:
            raise ValueError("a block has an impossible length")
        body = self._read(length)
        checksum = self._hash.digest()
        if self._read(len(checksum)) != checksum:
            raise ValueError("a checksum does not match")
        return decode_one(body, NO_TAGS, _DEPTH)

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._hash.update(data)
        self._offset += len(data)
        if len(data) < size:
            raise EOFError
        return data

    @contextmanager
    def _checking(self) -> Iterator[None]:
        """Convert any error in reading or decoding the file to a :class:`BackupError`."""
        advice = "use another copy of it, or an earlier backup"
        try:
            yield
        except EOFError:
            raise BackupError(
                f"{self._name} is truncated or damaged: it ends early, after {self._offset} "
                f"bytes; {advice}"
            ) from None
        except (ValueError, TypeError, TooLarge, ProtocolError) as error:
            raise BackupError(
                f"{self._name} is damaged near byte {self._offset}: {error}; {advice}"
            ) from None
        except OSError as error:
            raise BackupError(f"cannot read {self._name}: {error.strerror}") from None


def _number(item: object) -> int:
    return integer(item, 0, MAX_VERSION)


def _entries(items: Iterable[Any]) -> Iterator[BackupEntry]:
    for key, ver, value in items:
        if value is not None and (type(value) is not bytes or len(value) > MAX_ENCODED_VALUE_BYTES):
            raise ValueError("an entry has no valid value")
        yield check_key(key), _number(ver), value


def open_file(path: Path) -> IO[bytes]:
    """Open a file for reading, or raise :class:`BackupError`."""
    try:
        return path.open("rb")
    except OSError as error:
        raise BackupError(f"cannot read {path}: {error.strerror}") from None


@contextmanager
def reading(path: Path) -> Iterator[BackupReader]:
    """Open a backup for the duration of a ``with`` block.

    Raises:
        BackupError: as :class:`BackupReader`.
    """
    with open_file(path) as file:
        yield BackupReader(file, str(path))


def begins_like_backup(path: Path) -> bool:
    """Return whether a file is a backup of any format, or the truncated beginning of one."""
    with path.open("rb") as file:
        line = file.readline(_MAX_MAGIC_BYTES)
    return bool(_ANY_MAGIC.fullmatch(line)) or (_MAGIC % FORMAT).startswith(line)
