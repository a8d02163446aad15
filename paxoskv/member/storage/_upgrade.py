"""The upgrade of a data directory from formats 4 and 5 to format 6.

A format 5 directory is valid in format 6, so only its format mark changes. The mark must be durable
before any new kind of row is written: release 0.2.0 would ignore such rows and lose votes.
Afterwards, :mod:`.migration` sets the dead keys apart in the background.

Format 4 had no journal; its store used RocksDB's own write-ahead log. Its key rows are the same as
in format 5, but it may also have *bundles*: rows with votes for many keys, not yet applied to the
rows of those keys.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import cbor2

from paxoskv._base.identity import Identity
from paxoskv.errors import DirectoryError, StoreDamaged
from paxoskv.paxos.messages import NO_TOP

from .engines import open_store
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
from .rows import Rows

logger: Final = logging.getLogger("paxoskv.storage._upgrade")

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
    upgrade can simply be repeated.

    Args:
        directory: the data directory. No other process may use it.
        identity: the identity of its acceptor.

    Raises:
        DirectoryError: the store is missing, or belongs to another acceptor.
        StoreDamaged: the data on disk is corrupt.
        StoreError: the disk cannot be read or written at the moment.
    """
    store = directory / "store"
    with closing(open_store(store)) as database:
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
            logger.info("upgraded %s: release %s refuses it from now on", f"{directory}", release)


def _add_journal(directory: Path, database: Rows) -> None:
    """Convert a directory from format 4 to format 5, except for the format mark."""
    with suppress(PermissionError):  # the directory may have another owner
        directory.chmod(0o700)  # release 0.1.0 let others read it
    _unpack_bundles(database)
    Journal.create(directory)
    database.write([(_JOURNAL, bytes(8))])


# --- Bundles ------------------------------------------------------------------------------


def _unpack_bundles(database: Rows) -> None:
    """Write the votes in bundles to the rows of their keys, and delete the bundles."""
    for name, bundle in database.rows(_BUNDLE):
        if not name.startswith(_BUNDLE):
            break
        try:
            rows = [*_votes(database, bundle)]
        except (ValueError, TypeError, cbor2.CBORDecodeError) as error:
            raise StoreDamaged(f"the store is damaged: its row {name!r} is no bundle") from error
        database.write([*rows, (name, None)])


def _votes(database: Rows, bundle: bytes) -> Iterator[tuple[bytes, bytes]]:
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
