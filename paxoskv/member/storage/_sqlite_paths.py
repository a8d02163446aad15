"""Keeps SQLite inside the directory of a :class:`.BoundPath`.

SQLite resolves symbolic links, so it turns ``/proc/self/fd/5/rows.sqlite`` back into an ordinary
path, at which another volume may be mounted. It relies on that path at two moments:

- A new connection opens the database, and at its first read the log. :func:`connect` checks the
  path before and after each step, so no connection to other files is ever used.
- The last connection to close copies the log to the database, and deletes the log. A read-only
  connection cannot do that, so one must close last. This also leaves a damaged store as it is.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final, Literal

from paxoskv.errors import StoreError

from .files import exists

_VFS: Final = "unix-excl"
"""With this VFS, the index of the log is in memory, and not in a mapped file that a full disk could
turn into SIGBUS. That holds only if the first connection to read is a writable one."""


class _PathChangedError(StoreError):
    """The resolved path of a directory does not lead to that directory."""


def connect(file: Path, modes: Sequence[Literal["ro", "rw"]]) -> list[sqlite3.Connection]:
    """Return a connection for each mode, with its files open. Read-only modes must come first.

    Raises:
        StoreError: no ordinary path leads to the file, as under a later mount.
        OSError, sqlite3.Error: the file cannot be opened or read.
    """
    with suppress(_PathChangedError):
        return _connect(file, modes)
    return _connect(file, modes)  # a renamed directory is found under its new name


def _connect(file: Path, modes: Sequence[str]) -> list[sqlite3.Connection]:
    resolved, connections = file.parent.resolve(), []
    with ExitStack() as opened:
        with _checking_path(file.parent, resolved):
            for mode in modes:
                uri = f"{(resolved / file.name).as_uri()}?mode={mode}&vfs={_VFS}"
                new = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
                connections.append(opened.enter_context(closing(new)))
        # A connection counts as the last one only if it has tried to read. So all of them try, in
        # reverse order, even if one fails.
        with _checking_path(file.parent, resolved), ExitStack() as reads:
            for each in connections:
                reads.callback(each.executescript, "PRAGMA schema_version")
        opened.pop_all()
    return connections


@contextmanager
def _checking_path(directory: Path, resolved: Path) -> Iterator[None]:
    def check() -> None:
        if not (exists(resolved) and resolved.samefile(directory)):
            raise _PathChangedError(
                f"{directory} cannot be used: its path leads to another directory, or nowhere; "
                "undo the mount or unmount that has hidden it"
            )

    check()
    try:
        yield
    finally:
        check()  # also after an error, because the log of another store looks like damage


def keep_alive(readers: set[sqlite3.Connection], writer: sqlite3.Connection) -> None:
    """Keep the garbage collector from closing the readers before a writer, also at the exit.

    The collector ignores the order of ordinary references. But SQLite itself owns the reference
    to an SQL function, and releases it only after the connection has closed its files.
    """
    writer.create_function("readers", 0, lambda: len(readers))
