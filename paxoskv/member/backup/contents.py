"""What a backup contains, without restoring it.

All functions verify the whole file first. They raise ``BackupError`` as :class:`.BackupReader`
does, and ``TableError`` as :func:`.open_table` does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum

from paxoskv.entry import Entry
from paxoskv.values import to_entry

from ._progress import Progress
from .file import BackupReader
from .table import open_table


class KeyKind(Enum):
    """What a live key is for.

    A cluster that has lost all its data soon has locks and heartbeats again. So only the keys of
    the kind ``DATA`` show whether a new backup can take the place of an old one.
    """

    DATA = b"d"
    """A user's key that does not expire."""

    TRANSIENT = b"t"
    """A key that running clients write again by themselves, such as a lock or a heartbeat."""

    INTERNAL = b"i"
    """A session or token of the gateway. These remain when a user deletes all keys."""


def count_keys(
    reader: BackupReader, kind_of: Callable[[str, bytes], KeyKind]
) -> Counter[KeyKind | None]:
    """Read a backup to its end, and count its keys by kind. Deleted keys count under None.

    Args:
        kind_of: returns the kind of a key with an encoded value.
    """
    progress = Progress("counting the keys", quiet=True)
    with open_table() as table:
        for batch in reader.batches():
            table.add(
                (key, ver, None if value is None else kind_of(key, value).value)
                for key, ver, value in batch
            )
            progress.advance(len(batch))
        counts = table.count_values()
    return Counter({KeyKind(kind) if kind else None: number for kind, number in counts.items()})


def is_ahead(reader: BackupReader, other: BackupReader) -> bool:
    """Read two whole backups, and return whether the first has a later version of any key."""
    with open_table() as table:
        for each, mark in (other, None), (reader, b""):  # of equal versions, the first one stays
            for batch in each.batches():
                table.add((key, ver, mark) for key, ver, _ in batch)
        return b"" in table.count_values()


@contextmanager
def live_entries(reader: BackupReader, prefix: str) -> Iterator[Iterator[Entry]]:
    """Read a backup to its end, and yield what a scan of a prefix would find after a restore."""
    progress = Progress("reading the backup", quiet=True)
    with open_table() as table:
        for batch in reader.batches():
            table.add((key, ver, value) for key, ver, value in batch if key.startswith(prefix))
            progress.advance(len(batch))
        yield (to_entry(*each) for each in table.values())


def has_live_key(reader: BackupReader, prefix: str) -> bool:
    """Read a backup to its end, and return whether any key with a prefix has a value.

    This needs no temporary file, but keeps the names of those keys in memory.
    """
    latest: dict[str, tuple[int, bool]] = {}
    for batch in reader.batches():
        for key, ver, value in batch:
            if key.startswith(prefix):
                version = ver, value is not None
                latest[key] = max(version, latest.get(key, version))
    return any(is_live for _, is_live in latest.values())
