"""The durable state of an acceptor: a store of keys, and a journal (write-ahead log).

``docs/storage.md`` describes the files. An acceptor that served another acceptor's store would
break its own promises. So the store has an identity row, which must match ``acceptor.toml``.

A starting member syncs its whole directory before it answers, so a fresh copy survives a power cut.
It ignores other files beside its own.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from threading import Lock
from typing import Final

import cbor2

from paxoskv._base.identity import Epoch, Identity, new_id
from paxoskv.errors import DirectoryError, StoreDamaged, StoreError
from paxoskv.limits import MIB

from ._upgrade import EARLIER_FORMATS, upgrade
from .binding import BoundPath, OpenDirectory
from .changelog import NEW_LOG
from .engines import Engine, create_store, engine_of, open_store
from .files import free_bytes, sync_all
from .journal import Journal
from .keys import Keys
from .membership import membership_row
from .records import (
    COUNT,
    FORMAT,
    JOURNAL,
    MEMBERSHIP,
    OWNER,
    REGISTER,
    owner_row,
)
from .rows import Rows
from .scrub_record import DAMAGED

logger: Final = logging.getLogger("paxoskv.storage.disk")

STORE: Final = "store"
"""The name of the store in a data directory."""

_FORMAT_BYTES: Final = 2  # the identity row begins with the head of its array, and the format
SEED: Final = b"journal seed"  # seeds the journal's checksums; kept secret from clients
TOKEN_BASE: Final = b"identity: token base"  # the prefix t is taken by the timers


class FilesDeletedError(StoreError):
    """A file of an open journal or store was deleted. The only argument is its path."""

    @property
    def file(self) -> str:
        """The file, as the user knows it."""
        return str(self.args[0])

    def _describe(self) -> str:
        return (
            f"{self.file} was deleted or replaced. Do not stop this member unless the others have "
            "a quorum, because its open files may be the last copy; see docs/backup.md"
        )


class Disk:
    """The store and the journal in one data directory. The caller must close it.

    Args:
        directory: the data directory. No other process may use it. If the path is a
            :class:`.BoundPath`, the open store is bound to its folder too.
        identity: the identity of the acceptor.
    """

    def __init__(self, directory: Path, identity: Identity) -> None:
        self._directory = directory
        self._identity = identity
        self._database: Rows | None = None
        self._journal: Journal | None = None
        self._folder: OpenDirectory | None = None  # that of the store
        self._deleted: Path | None = None
        self._lock = Lock()  # `check` runs in a thread, and must not look at closed descriptors

    @classmethod
    def create(cls, directory: Path, identity: Identity, joins: Epoch | None = None) -> None:
        """Durably create the store of a new acceptor in an empty data directory.

        The journal is created only at the first start, so that a new directory is small to copy.
        For an acceptor that is added to an existing cluster, ``joins`` is that cluster's epoch.

        Raises:
            StoreError: the store cannot be created. The caller may remove the partial store.
        """
        rows = [(OWNER, owner_row(identity, FORMAT)), (COUNT, cbor2.dumps(0)), NEW_LOG]
        if identity.token_base:
            rows.append((TOKEN_BASE, cbor2.dumps(identity.token_base)))
        if joins is not None:
            rows.append((MEMBERSHIP, membership_row(joins, has_served=False)))
        create_store(directory / STORE, rows)

    @staticmethod
    def preload(directories: dict[Path, Identity], load: Callable[[Keys], None]) -> None:
        """Give the same keys to the first members of a cluster, whose stores were just created.

        Args:
            directories: their data directories, each with its identity.
            load: stores the keys, durably. It is called once; the other stores are copies.

        Raises:
            StoreError, OSError: the disk fails. The caller may remove the partial stores.
        """
        first, *others = directories
        with closing(open_store(first / STORE)) as database:
            database.write([(JOURNAL, bytes(8))])
            keys = Keys(database)
            assert keys.log is not None
            keys.log.is_unanimous = True  # no member misses these keys, so none is logged
            load(keys)
        needed = len(others) * sum(each.stat().st_size for each in (first / STORE).iterdir())
        if (free := free_bytes(first)) is not None and free < needed:
            raise StoreError(
                f"the stores of the other members need another {-(-needed // MIB)} MiB, but only "
                f"{free // MIB} MiB are free; choose a larger disk"
            )
        for directory in others:
            shutil.rmtree(directory / STORE)
            copy_store(first, directory)
            with closing(open_store(directory / STORE)) as database:
                database.write([(OWNER, owner_row(directories[directory], FORMAT))])
                database.flush()
        for directory in directories:
            sync_all(directory / STORE)

    def open(self) -> tuple[Keys, Journal]:
        """Open the keys, and the journal of changes since their checkpoint. Reopen them if open.

        Raises:
            DirectoryError: the files are missing, in use, owned by another acceptor, or in the
                format of another release.
            StoreDamaged: the data on disk is corrupt.
            StoreError: the files cannot be opened at the moment.
            FilesDeletedError: see :meth:`check`. The files stay open.
        """
        self.check()
        self.close()
        database = self._open_store()
        upgrade(self._directory, database, self._identity)
        owner, seed, token_base = database.get([OWNER, SEED, TOKEN_BASE])
        self._check_owner(owner)
        self._check_token_base(0 if token_base is None else cbor2.loads(token_base))
        if seed is None:
            Journal.create(self._directory)
            seed = new_id()
            database.write([(SEED, seed), (JOURNAL, bytes(8))])
            database.flush()
        self._journal = Journal.open(self._directory, seed)
        if engine_of(self._directory / STORE) is Engine.SQLITE:
            logger.info("keeps its keys in SQLite, not in RocksDB")
        return Keys(database), self._journal

    def _open_store(self) -> Rows:
        path = self._directory / STORE
        if isinstance(path, BoundPath):
            with suppress(OSError):  # which `open_store` explains
                self._folder = OpenDirectory(path)
                path = self._folder.bound
        is_damaged = os.path.exists(self._directory / DAMAGED)  # noqa: PTH110 - it raises nothing
        self._database = open_store(path, is_damaged=is_damaged)
        return self._database

    def check(self) -> None:
        """Check that the open files still exist on disk. This may run in another thread.

        Raises:
            FilesDeletedError: one was deleted or replaced. Every later call raises this too.
        """
        with self._lock:
            if self._folder and self._folder.is_deleted():
                self._deleted = self._deleted or self._folder.path
            for part in self._journal, self._database:
                self._deleted = self._deleted or (part.deleted_file() if part else None)
            if self._deleted:
                raise FilesDeletedError(f"{self._deleted}")

    def _check_owner(self, owner: bytes | None) -> None:
        """Check that the store belongs to this acceptor."""
        path = self._directory / STORE
        if owner is None:
            raise StoreDamaged(f"{path} is damaged: it does not say whose it is (no identity row)")
        if owner == owner_row(self._identity, FORMAT):
            return
        known = *EARLIER_FORMATS, FORMAT
        if any(owner.startswith(owner_row(self._identity, each)[:_FORMAT_BYTES]) for each in known):
            raise DirectoryError(
                f"{path} is the store of another acceptor, or of other members; put back the one "
                "that was here, or its acceptor.toml"
            )
        raise DirectoryError(f"{path} was made by another release of paxoskv; run that one")

    def _check_token_base(self, stored: int) -> None:
        """Check that the token base is unchanged: an edit could make fencing tokens decrease."""
        if stored != self._identity.token_base:
            raise DirectoryError(
                f"the acceptor.toml in {self._directory} must have the line token_base = {stored}"
            )

    def close(self) -> None:
        """Close the files. Changes on which no reply depended may be lost."""
        with self._lock:
            parts = self._journal, self._database, self._folder
            self._journal = self._database = self._folder = None
        for part in parts:
            if part is not None:
                with suppress(StoreError):  # closing a failed store may fail too
                    part.close()

    @property
    def empty(self) -> bool:
        """Whether the acceptor has never stored anything, not even a promise."""
        keys, journal = self.open()
        assert self._database is not None
        rows = self._database.rows(REGISTER)  # summary rows sort after these
        return (
            next(rows, None) is None
            and next(journal.replay(keys.checkpointed_record), None) is None
        )


def copy_store(source: Path, target: Path) -> None:
    """Copy the closed store of one data directory into another, accessible to its owner only.

    Raises:
        OSError: it cannot be copied.
    """
    (target / STORE).mkdir(0o700)
    for file in (source / STORE).iterdir():
        if file.is_file():
            shutil.copyfile(file, target / STORE / file.name)
