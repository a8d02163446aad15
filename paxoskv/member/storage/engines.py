"""Which engine keeps the rows of a store: RocksDB, or SQLite.

RocksDB is faster, but the package rocksdict does not exist for every Python. Both engines hold the
same rows, so a cluster may have members of both kinds. A store never changes its engine. The
module of an engine is imported only when it is needed, because it may be missing.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from enum import StrEnum
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final

from paxoskv._primitives.advice import WHEN_READY
from paxoskv.errors import DirectoryError, StoreError

from .binding import with_user_paths
from .files import exists
from .rows import SQLITE_FILE, Row, Rows, no_store

if TYPE_CHECKING:
    from . import _rocks, _sqlite

ENGINE_VARIABLE: Final = "PAXOSKV_ENGINE"
"""The environment variable that chooses the engine of new stores: ``rocksdb`` or ``sqlite``."""

OLDEST_SQLITE: Final = 3, 24
"""The first version with ``ON CONFLICT DO UPDATE``."""

_REPLACE: Final = (
    ". Or, to replace this member, run `paxoskv start` or `paxoskv join` in an empty directory. "
    f"Empty this one {WHEN_READY}"
)


class Engine(StrEnum):
    """An engine, by its name in messages."""

    ROCKSDB = "RocksDB"
    SQLITE = "SQLite"


def import_error(engine: Engine) -> ImportError | None:
    """Return why this Python cannot use an engine, or None if it can."""
    try:
        import_module("rocksdict" if engine is Engine.ROCKSDB else "sqlite3")
    except ImportError as error:
        return error
    return None


def rocksdict_advice(error: ImportError) -> str:
    """Return what the user should do about this error from importing rocksdict."""
    if isinstance(error, ModuleNotFoundError):
        return "install the package rocksdict, on Python 3.11 to 3.14 with the GIL"
    if "libstdc++" in str(error):
        return "install the library that rocksdict needs (Debian: libstdc++6, Alpine: libstdc++)"
    return "reinstall the package rocksdict"


def default_engine() -> Engine:
    """Return the engine for a new store: ``PAXOSKV_ENGINE``, or else RocksDB if it can be used.

    Raises:
        DirectoryError: the environment names an unknown engine.
    """
    if name := os.environ.get(ENGINE_VARIABLE):
        if name.upper() not in Engine.__members__:
            raise DirectoryError(f"{ENGINE_VARIABLE} is {name!r}; set it to rocksdb or sqlite")
        return Engine[name.upper()]
    return Engine.SQLITE if import_error(Engine.ROCKSDB) else Engine.ROCKSDB


def engine_of(path: Path) -> Engine | None:
    """Return the engine of a store, or None if there is no store.

    Raises:
        StoreError: the disk cannot be read.
    """
    try:
        if exists(path / SQLITE_FILE):
            return Engine.SQLITE
        return Engine.ROCKSDB if exists(path / "CURRENT") else None
    except OSError as error:
        raise StoreError(f"{path} cannot be used: {with_user_paths(error)}") from None


def create_store(path: Path, rows: Iterable[Row]) -> None:
    """Durably create a store with these rows, and the default engine.

    Raises:
        DirectoryError: this Python cannot use that engine.
        StoreError: the store cannot be created. The caller may remove the partial store.
    """
    _database(default_engine(), "a new store").create(path, rows)


def open_store(path: Path, *, is_damaged: bool = False) -> Rows:
    """Open a store. If it ``is_damaged``, it does not compact until :meth:`.resume_compaction`.

    Raises:
        DirectoryError: the store is missing or in use, or this Python cannot use its engine.
        StoreDamaged: the data on disk is corrupt.
        StoreError: the store cannot be opened at the moment.
    """
    engine = engine_of(path)
    if engine is None:
        raise no_store(path)
    return _database(engine, f"{path}", _REPLACE).open(path, is_damaged=is_damaged)


def _database(
    engine: Engine, store: str, alternative: str = ""
) -> type[_rocks.Database | _sqlite.Database]:
    if error := import_error(engine):
        advice = "use a Python that was built with the module sqlite3"
        if engine is Engine.ROCKSDB:
            advice = rocksdict_advice(error)
        raise DirectoryError(f"{store} needs {engine} ({error}); {advice}{alternative}")
    if engine is Engine.ROCKSDB:
        from . import _rocks

        return _rocks.Database
    import sqlite3

    if sqlite3.sqlite_version_info < OLDEST_SQLITE:
        raise DirectoryError(
            f"{store} needs SQLite {'.'.join(map(str, OLDEST_SQLITE))} or later, and this Python "
            f"has {sqlite3.sqlite_version}; use a Python with a newer SQLite{alternative}"
        )
    from . import _sqlite

    return _sqlite.Database
