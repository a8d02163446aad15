"""What a backup contains, without restoring it.

Both functions verify the whole file first. They raise ``BackupError`` as :class:`.BackupReader`
does, and ``TableError`` as :func:`.open_table` does.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from ..entry import Entry
from ..values import to_entry
from ._progress import Progress
from .file import BackupReader
from .table import open_table


class KeyCounts(NamedTuple):
    """The numbers of keys in a backup. Unlike its entries, each key counts once.

    Attributes:
        live: those whose latest version is a value, locks included.
        deleted: those whose latest version is a tombstone.
    """

    live: int
    deleted: int


def count_keys(reader: BackupReader) -> KeyCounts:
    """Read a backup to its end, and count its keys."""
    progress = Progress("counting the keys", quiet=True)
    with open_table() as table:
        for batch in reader.batches():
            table.add((key, ver, None if value is None else b"") for key, ver, value in batch)
            progress.advance(len(batch))
        live = table.count_values()
        return KeyCounts(live, len(table) - live)


@contextmanager
def live_entries(reader: BackupReader, prefix: str) -> Iterator[Iterator[Entry]]:
    """Read a backup to its end, and yield what a scan of a prefix would find after a restore."""
    progress = Progress("reading the backup", quiet=True)
    with open_table() as table:
        for batch in reader.batches():
            table.add((key, ver, value) for key, ver, value in batch if key.startswith(prefix))
            progress.advance(len(batch))
        yield (to_entry(*each) for each in table.values())
