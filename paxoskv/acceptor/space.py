"""Notices that the disk is filling up, while there is still room to delete keys and compact.

All members store the same data, so one runaway writer fills their disks at the same moment, and a
full disk cannot even record a deletion. Therefore a member wants a *reserve* of free space. With
less, it is *short*, and tells its clients. That is only advice: the member answers as before, and
stays ready. It is the clients that hold new data back, if the other members make no quorum.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from .._primitives.advice import FREE_SPACE
from ..errors import StoreError
from ..limits import MIB
from ..storage.keys import Keys
from ..storage.rows import Footprint
from .usage import Usage

logger: Final = logging.getLogger(__name__)

MAX_RESERVE_BYTES: Final = 2048 * MIB
"""The largest default reserve. The manual asks for this much beside a store of half that size."""

CHECKPOINT_ROOM: Final = 128 * MIB
"""Room to checkpoint and compact both journal files. A small store wants only twice its size."""

DELETION_BYTES: Final = 512
"""Room to delete one key. Deleting a tiny value triples the size of the key's rows."""

_HYSTERESIS: Final = 1.1  # by this factor, the default reserve is larger while the member is short


def default_reserve(store: Footprint, keys: int, *, is_short: bool = False) -> int:
    """Return the bytes needed to delete and compact all keys, or what the manual asks, if less."""
    needed = store.compaction + min(2 * store.size, CHECKPOINT_ROOM) + DELETION_BYTES * keys
    most = store.size + CHECKPOINT_ROOM if 2 * store.size < MAX_RESERVE_BYTES else MAX_RESERVE_BYTES
    return min(round(needed * _HYSTERESIS) if is_short else needed, most)


class Space:
    """Whether one acceptor is short of disk space.

    Args:
        usage: knows the largest writers, for the log.

    Attributes:
        reserve: with fewer free bytes, the acceptor is short. None: :func:`default_reserve`.
        is_short: the result of the latest :meth:`measure`.
        on_change: callbacks to run when that result changes.
        is_cluster_short: returns whether every quorum has a member that is short.
    """

    def __init__(self, reserve: int | None, usage: Usage) -> None:
        self.reserve = reserve
        self.is_short = False
        self.on_change: dict[Callable[[], object], None] = {}
        self.is_cluster_short: Callable[[], bool] = lambda: False
        self._usage = usage

    def measure(self, keys: Keys) -> None:
        """Compare the free space with the reserve, and announce a change."""
        try:
            shortage = self._shortage(keys)
        except StoreError:  # checkpoints report a failed disk
            return
        if self.is_short == bool(shortage):
            return
        self.is_short = bool(shortage)
        if shortage:
            writers = self._usage.largest_writers()
            logger.warning(
                "is short of disk space: %s; %s. The largest recent writers: %s",
                shortage,
                FREE_SPACE,
                ", ".join(f"{name!r} ({size / MIB:.1f} MiB)" for name, size in writers) or "none",
            )
        else:
            logger.warning("has disk space for new data again")
        for callback in self.on_change:
            callback()

    def _shortage(self, keys: Keys) -> str:
        """Return the sizes that make the acceptor short, or ""."""
        plenty = MAX_RESERVE_BYTES if self.reserve is None else self.reserve
        if keys.rows is None or (free := keys.rows.free()) is None or free >= plenty:
            return ""
        store, count = keys.rows.footprint(), keys.summaries.count
        free += store.temporary
        wanted = self.reserve or default_reserve(store, count, is_short=self.is_short)
        if free >= wanted:
            return ""
        return f"{free / MIB:.1f} MiB are free, and its --reserve is {wanted / MIB:.1f} MiB"
