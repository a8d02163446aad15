"""The index of the keys whose latest value expires.

Expiry timers are kept in memory, so an acceptor must rebuild them when it starts. To spare it from
reading all keys, each key whose latest value expires has an *expiry row*, which a checkpoint writes
or deletes. That row may also hold the key's timer, if there is no room for the timer in memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import islice

from sortedcontainers import SortedDict

from paxoskv.limits import CHECKPOINT_STEP_VERSIONS

from .records import EXPIRING, expiring_name
from .rows import Rows


class ExpiryIndex:
    """The keys of one acceptor whose latest value may expire.

    Args:
        rows: the store on disk, or None to keep the index in memory.

    Attributes:
        changed: the keys whose latest value has started (True) or stopped (False) having a TTL
            since the last journal rotation.

    Raises:
        StoreDamaged, StoreError: the disk has failed. All methods may raise these.
    """

    def __init__(self, rows: Rows | None) -> None:
        self.changed: SortedDict[str, bool] = SortedDict()
        # What `changed` held when the current checkpoint began.
        self._checkpointing: SortedDict[str, bool] = SortedDict()
        self._rows = rows
        self._timers: dict[str, bytes] = {}  # only if there are no rows

    def may_expire(self, after: str, most: int) -> list[str]:
        """Return, in order, up to ``most`` keys after ``after`` whose latest value expires.

        The result may include keys whose value no longer has a TTL. It is empty only if there are
        no more keys.
        """
        dirty = [
            names.irange(after, inclusive=(False, True))
            for names in (self.changed, self._checkpointing)
        ]
        return [*dict.fromkeys(islice(merge(*dirty, self._stored(after)), most))]

    def _stored(self, after: str) -> Iterator[str]:
        if self._rows is None:
            return
        for name, _ in self._rows.rows(expiring_name(after) + b"\0"):
            if not name.startswith(EXPIRING):
                break
            yield name[1:].decode()

    def read_timers(self, names: list[str]) -> list[bytes | None]:
        """Return what :meth:`write_timers` has stored for each of these keys, or None."""
        if self._rows is None:
            return [self._timers.get(name) for name in names]
        return self._rows.get([expiring_name(name) for name in names])

    def write_timers(self, timers: dict[str, bytes]) -> None:
        """Store timer state in the keys' expiry rows. Best effort: it may be lost at any time."""
        if self._rows is None:
            self._timers |= timers
        elif timers:
            self._rows.write([(expiring_name(name), data) for name, data in timers.items()])

    # --- Checkpoints -------------------------------------------------------------------

    def rotate(self) -> None:
        """Set the changes so far aside, for the checkpoint that begins."""
        self._checkpointing, self.changed = self.changed, SortedDict()

    def new_rows(self, names: Sequence[str]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that must be in the same batch as these keys.

        A checkpoint writes a key in its current state, which may include a commit that is not in
        the journal yet. If that commit gives the key an expiring value, and the acceptor crashes,
        no replay would add the expiry row, and the value would never expire.
        """
        for changes in filter(None, (self._checkpointing, self.changed)):
            yield from [(expiring_name(name), b"") for name in names if changes.get(name)]

    def write_changes(self) -> None:
        """Write the changes that were set aside, after their keys. This may run in a thread."""
        assert self._rows is not None
        # A key that has changed again keeps its row: the store may have a later, expiring value.
        rows = (
            (expiring_name(name), b"" if expires else None)
            for name, expires in self._checkpointing.items()
            if expires or name not in self.changed
        )
        while some := [*islice(rows, CHECKPOINT_STEP_VERSIONS)]:
            self._rows.write(some)
