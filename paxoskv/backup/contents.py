"""What a backup contains, without restoring it.

Both functions verify the whole file first. They raise ``BackupError`` as :class:`.BackupReader`
does, and ``TableError`` as :func:`.open_table` does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum

from ..entry import Entry
from ..values import to_entry
from ._progress import Progress
from .file import BackupReader
from .table import open_table


class Kind(Enum):
    """What a live key is for. Only data shows that a backup is worth keeping."""

    DATA = b"d"

    TRANSIENT = b"t"
    """Running clients write it again by themselves, like a lock or a heartbeat."""

    INTERNAL = b"i"
    """It is not a user's key, and outlasts the deletion of all those."""


def count_keys(reader: BackupReader, kind_of: Callable[[str, bytes], Kind]) -> Counter[Kind | None]:
    """Read a backup to its end, and count its keys by their latest versions. None: deleted.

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
    return Counter({Kind(kind) if kind else None: number for kind, number in counts.items()})


@contextmanager
def live_entries(reader: BackupReader, prefix: str) -> Iterator[Iterator[Entry]]:
    """Read a backup to its end, and yield what a scan of a prefix would find after a restore."""
    progress = Progress("reading the backup", quiet=True)
    with open_table() as table:
        for batch in reader.batches():
            table.add((key, ver, value) for key, ver, value in batch if key.startswith(prefix))
            progress.advance(len(batch))
        yield (to_entry(*each) for each in table.values())
