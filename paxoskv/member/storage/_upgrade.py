"""The upgrade of a data directory from an earlier format.

A directory of format 5, 6 or 7 is valid as it is, so only its format mark changes. The mark must be
durable before any new kind of row or journal record is written, which the releases of those formats
would ignore, and so lose votes. Format 6 has added the rows of dead keys, which :mod:`.migration`
sets apart in the background; format 7 purged ranges; and format 8 intents, and ballots with tails.

Format 4 had no journal; its store used RocksDB's own write-ahead log. Its key rows are the same as
in format 5, but it may also have *bundles*: rows with votes for many keys, not yet applied to the
rows of those keys.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import cbor2

from paxoskv._base.identity import Identity
from paxoskv.errors import StoreDamaged
from paxoskv.paxos.messages import NO_TOP

from .journal import Journal
from .records import (
    FORMAT,
    OWNER,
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

EARLIER_FORMATS: Final = range(4, FORMAT)
"""The formats that :func:`upgrade` converts."""

_WITHOUT_JOURNAL: Final = 4
_COUNT: Final = b"keys"
_JOURNAL: Final = b"journal"
_BUNDLE: Final = b"b"  # the first byte of the name of a bundle
_NO_SUMMARY: Final = dump_summary(NO_TOP, NO_TOP, 0, ())  # of a key that has no rows


def upgrade(directory: Path, database: Rows, identity: Identity) -> None:
    """Upgrade a data directory of an earlier format. Any other directory is left unchanged.

    So is that of another acceptor. The identity row changes last. Until then the directory has its
    old format, so an interrupted upgrade can simply be repeated.

    Args:
        directory: the data directory. No other process may use it.
        database: its open store.
        identity: the identity of its acceptor.

    Raises:
        StoreDamaged: the data on disk is corrupt.
        StoreError: the disk cannot be read or written at the moment.
    """
    (row,) = database.get([OWNER])
    if row not in {owner_row(identity, each) for each in EARLIER_FORMATS}:
        return
    if row == owner_row(identity, _WITHOUT_JOURNAL):
        _add_journal(directory, database)
    database.write([(OWNER, owner_row(identity, FORMAT))])
    database.flush()
    logger.info("upgraded %s: releases before 0.16.0 refuse it from now on", f"{directory}")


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
