"""A temporary table with one entry for each key, for files that do not fit in memory.

A key may occur anywhere in a backup or an export, and more than once. The table is a temporary
SQLite database: it has no name in the file system, so it is gone however the process ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Final

from paxoskv.errors import PaxosKVError

from .file import BackupEntry

if TYPE_CHECKING:
    import sqlite3

# Keys are stored as UTF-8 blobs, because SQLite's text ends at a NUL. The order is the same.
_CREATE: Final = """
    PRAGMA temp_store = FILE;
    PRAGMA temp.journal_mode = OFF;
    CREATE TEMP TABLE entries (key BLOB PRIMARY KEY, number INTEGER, repeated INTEGER, value BLOB);
"""
_ADD: Final = """
    INSERT INTO entries VALUES (?, ?, 0, ?) ON CONFLICT (key)
    DO UPDATE SET number = excluded.number, repeated = 1, value = excluded.value
    WHERE excluded.number > number
"""


class TableError(PaxosKVError):
    """The temporary table cannot be used; the message says what to do."""


class Table:
    """Keeps each key's entry with the highest number: a version, or a position in a file."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database

    def add(self, entries: Iterable[BackupEntry]) -> None:
        """Add entries, in any order."""
        rows = ((key.encode(), number, value) for key, number, value in entries)
        self._database.executemany(_ADD, rows)

    def __len__(self) -> int:
        """Return the number of keys, with or without a value."""
        return self._number("SELECT count(*) FROM entries")

    def count_values(self) -> dict[bytes | None, int]:
        """Return how many keys have each value. There must be few different values."""
        return dict(self._database.execute("SELECT value, count(*) FROM entries GROUP BY value"))

    def values(self) -> Iterator[tuple[str, int, bytes]]:
        """Yield the entries whose value is not None, in the order of the keys."""
        query = "SELECT key, number, value FROM entries WHERE value NOT NULL ORDER BY key"
        for key, number, value in self._database.execute(query):
            yield key.decode(), number, value

    def repeated_keys(self) -> Iterator[str]:
        """Yield the keys for which one entry has replaced another."""
        for (key,) in self._database.execute("SELECT key FROM entries WHERE repeated"):
            yield key.decode()

    def _number(self, query: str) -> int:
        (number,) = self._database.execute(query).fetchone()
        return int(number)


@contextmanager
def open_table() -> Iterator[Table]:
    """Yield an empty table, which lasts as long as the ``with`` block.

    Raises:
        TableError: there is no room for it, or this Python was built without SQLite.
    """
    try:
        import sqlite3  # not at the top: the other commands work without it
    except ImportError:
        raise TableError("this needs a Python that was built with the module sqlite3") from None
    try:
        with closing(sqlite3.connect(":memory:")) as database:
            database.executescript(_CREATE)
            yield Table(database)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_IOERR_GETTEMPPATH:
            raise TableError(
                "there is no writable directory for a temporary file; set TMPDIR to one (in a "
                "container with a read-only root, mount a volume at /tmp)"
            ) from None
        raise TableError(
            f"cannot use a temporary file: {error}; set TMPDIR to a directory with more room"
        ) from None
