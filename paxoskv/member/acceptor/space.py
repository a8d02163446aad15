"""Notices that the disk is filling up, while there is still room to delete keys and compact.

All members store the same data, so one runaway writer fills their disks at the same moment, and a
full disk cannot even record a deletion. Therefore a member wants a *reserve* of free space. With
less, it is *short*, and tells its clients. That is only advice: the member answers as before, and
stays ready. It is the clients that hold new data back, if the other members make no quorum.

A deletion takes space too, until its key is compacted or purged, and the tombstones of long keys
can outgrow any reserve. So a client that deletes many keys asks for :func:`room_for_deletions`,
which depends only on the space that is really free.

A reserve other than 0 rises for a moment during a burst of long keys, to at most 2 GiB.

A fast writer can use up a reserve between two ticks of a timer. So the member also measures
whenever its journal has taken a small share of the free space.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from itertools import chain
from typing import Final

from paxoskv._primitives.advice import FREE_SPACE
from paxoskv.errors import StoreError
from paxoskv.limits import KIB, MIB, MIN_FREE_BYTES
from paxoskv.member.storage.keys import Keys
from paxoskv.member.storage.rows import Footprint
from paxoskv.wire.space import row_bytes

from .usage import Usage

logger: Final = logging.getLogger("paxoskv.acceptor.space")

MAX_RESERVE_BYTES: Final = 2048 * MIB
"""The largest default reserve. The manual asks for this much beside a store of half that size."""

CHECKPOINT_ROOM: Final = 128 * MIB
"""Room to checkpoint and compact both journal files. A small store wants only twice its size."""

DELETION_BYTES: Final = 512
"""Room to delete one key. Deleting a tiny value triples the size of the key's rows."""

PURGE_ROOM: Final = 48 * MIB
"""Room for the rows that `compact` and `purge` write before they free any. A small store wants only
its size."""

FIRST_DELETIONS: Final = 128 * KIB
"""After each `compact`, keys of this total size may be deleted unless the disk is full. Otherwise a
member that already lacks the room for a purge could never get rid of its large values."""

_DELETION_ROWS: Final = 4  # two versions, the summary of the dead key, and a marker for the old one
_CHECKPOINT_KEYS: Final = 12 * MIB  # `compact` journals each key twice
_PLENTY: Final = 8 * MIB  # of keys; with either engine, their deletion fits the largest reserve

# RocksDB stores a new name twice, and a compaction copies both. If a burst counted fewer copies,
# the keys of two journal files could use up the room for that compaction.
_BURST_COPIES: Final = 4

_HYSTERESIS: Final = 1.1  # by this factor, the default reserve is larger while the member is short

# A byte in the journal may become 14 in the store, so about 5 % of the free space can go unnoticed.
_MEASURED_SHARE: Final = 1 / 256


def default_reserve(store: Footprint, keys: int, *, is_short: bool = False) -> int:
    """Return the bytes needed to delete and compact all keys, or what the manual asks, if less."""
    needed = store.compaction + min(2 * store.size, CHECKPOINT_ROOM) + DELETION_BYTES * keys
    most = store.size + CHECKPOINT_ROOM if 2 * store.size < MAX_RESERVE_BYTES else MAX_RESERVE_BYTES
    return min(round(needed * _HYSTERESIS) if is_short else needed, most)


def room_for_deletions(keys: Keys) -> int:
    """Return the :func:`.row_bytes` of the keys whose deletion leaves room to compact and purge."""
    if keys.rows is None or (free := keys.rows.free()) is None or free >= MAX_RESERVE_BYTES:
        return _PLENTY
    store = keys.rows.footprint()
    cost = _DELETION_ROWS * store.name_copies  # on disk, for each of those bytes
    unwritten = sum(map(row_bytes, chain(keys.changed.dead, keys.checkpointing.dead)))
    free += store.temporary - _room_for_names(keys, store)
    until_full = (free - MIN_FREE_BYTES) // cost - unwritten
    # `compact` rewrites the rows of the deleted keys, as many at once as one checkpoint has.
    rewritten = store.name_copies * min(max(keys.deleted_bytes - unwritten, 0), _CHECKPOINT_KEYS)
    for_purge = (store.compaction + min(store.size, PURGE_ROOM + rewritten)) // cost
    return max(until_full - for_purge, min(until_full, FIRST_DELETIONS - keys.deleted_bytes), 0)


def _room_for_names(keys: Keys, store: Footprint) -> int:
    """Return the room that checkpoints need for the names of the live keys that have changed."""
    names = chain(keys.changed, keys.checkpointing)
    return store.name_copies * sum(map(len, map(str.encode, names)))


def _burst_reserve(keys: Keys, store: Footprint) -> int:
    """Return the least reserve: long keys can multiply the store, and more arrive meanwhile."""
    peak = store._replace(name_copies=max(store.name_copies, _BURST_COPIES))
    return min(2 * _room_for_names(keys, peak), MAX_RESERVE_BYTES)


def _rounded_up(size: int) -> str:
    return f"{math.ceil(size / MIB)} MiB"


class Space:
    """Whether one acceptor is short of disk space.

    Args:
        usage: knows the largest writers, for the log.

    Attributes:
        reserve: with fewer free bytes, the acceptor is short. None: :func:`default_reserve`.
        is_short: the result of the latest :meth:`measure`.
        shortage: the sizes that have made it short, with advice; or "".
        on_change: callbacks to run when ``is_short`` changes.
    """

    def __init__(self, reserve: int | None, usage: Usage) -> None:
        self.reserve = reserve
        self.is_short, self.shortage = False, ""
        self.on_change: dict[Callable[[], object], None] = {}
        self._usage = usage
        self._warned_of = 0  # the room that the latest warning of a small reserve has named
        self._until_measure = math.inf  # the bytes that may be journaled until the next `measure`

    def wanted(self, keys: Keys) -> int:
        """Return the reserve that applies now, in bytes. This may raise ``StoreError``."""
        if self.reserve == 0 or keys.rows is None:
            return 0
        store, count = keys.rows.footprint(), keys.summaries.count
        usual = self.reserve or default_reserve(store, count, is_short=self.is_short)
        return max(usual, _burst_reserve(keys, store))

    def on_write(self, keys: Keys, size: int) -> None:
        """Count bytes that were added to the journal, and measure if they may cause a shortage."""
        self._until_measure -= size
        if self._until_measure < 0 and not self.is_short:
            self.measure(keys)

    def measure(self, keys: Keys) -> None:
        """Compare the free space with the reserve, and announce a change."""
        try:
            free = None if keys.rows is None else keys.rows.free()
            self._until_measure = math.inf if free is None else _MEASURED_SHARE * free
            self._check_reserve(keys)
            shortage = self._shortage(keys, free)
        except StoreError:  # checkpoints report a failed disk
            return
        self.shortage = shortage
        if self.is_short == bool(shortage):
            return
        self.is_short = bool(shortage)
        if shortage:
            writers = self._usage.largest_writers()
            logger.warning(
                "is short of disk space: %s. The largest recent writers: %s",
                shortage,
                ", ".join(f"{name!r} ({size / MIB:.1f} MiB)" for name, size in writers) or "none",
            )
        else:
            logger.warning("has disk space for new data again")
        for callback in self.on_change:
            callback()

    def _check_reserve(self, keys: Keys) -> None:
        """Warn once the store has outgrown the reserve, and again whenever its need has doubled.

        This cannot wait for a shortage: by then, the room to end it would be gone.
        """
        if keys.rows is None or not self.reserve or self.reserve >= MAX_RESERVE_BYTES:
            return
        needed = default_reserve(keys.rows.footprint(), keys.summaries.count)
        if needed > max(self.reserve, 2 * self._warned_of):
            self._warned_of = needed
            logger.warning(
                "its --reserve of %.1f MiB is too small: deleting keys and a compaction need %s by "
                "now, so a shortage may not end without a larger disk. Raise --reserve, or leave "
                "it out: the default grows with the store",
                *(self.reserve / MIB, _rounded_up(needed)),
            )

    def _shortage(self, keys: Keys, free: int | None) -> str:
        """Return the sizes that make the acceptor short, or ""."""
        plenty = 0 if self.reserve == 0 else max(self.reserve or 0, MAX_RESERVE_BYTES)
        if keys.rows is None or free is None or free >= plenty:
            return ""
        store, wanted = keys.rows.footprint(), self.wanted(keys)
        free += store.temporary
        if free >= wanted:
            return ""
        if not self.is_short and wanted == _burst_reserve(keys, store):  # that is only an estimate
            keys.request_checkpoint(keys.next_checkpoint)
        sizes = f"{free / MIB:.1f} MiB are free, and its --reserve is {wanted / MIB:.1f} MiB"
        needed = default_reserve(store, keys.summaries.count)
        if wanted != self.reserve or wanted <= needed:
            return f"{sizes}; {FREE_SPACE}"
        lower = (
            f"restart it with a lower --reserve, but at least the {_rounded_up(needed)} that "
            "deleting keys and a compaction need"
        )
        if wanted > free + store.size:
            return f"{sizes}, more than deleting keys can free; {lower}, or enlarge its disk"
        return f"{sizes}; {lower}, or {FREE_SPACE}"
