"""The values that expire, as one acceptor counts their time.

The time of a value begins when the acceptor first learns that it is the latest one, and it begins
anew only with other lease bytes. After a restart it begins anew for all: `Keys.may_expire` says
which keys to look at.

Only ``MAX_EXPIRING`` timers are in memory, those that run out first. Once there were more, a scan
also notes in each key's row when it saw the lease first. So a timer that had to make room keeps
running, and comes back with a later scan, however many other values are renewed meanwhile.
"""

from __future__ import annotations

import logging
import math
import struct
from collections.abc import Iterator
from typing import Final

from sortedcontainers import SortedList

from .. import leases
from ..identity import new_id
from ..limits import MAX_EXPIRING, MAX_VERSION
from ..paxos.keyspace import Key
from ..storage.keys import Keys

logger: Final = logging.getLogger(__name__)

_LOOKED_AT: Final = 32  # keys that are read from the disk before others are served
_SECONDS: Final = struct.Struct(">d")


class Expiring:
    """The keys whose latest value expires.

    Args:
        keys: what the acceptor remembers.

    Attributes:
        complete: whether all such keys are here. Not so after a start, and if there were too many.
    """

    __slots__ = ("_due", "_incarnation", "_keys", "_leases", "complete")

    def __init__(self, keys: Keys) -> None:
        self.complete = False
        self._keys = keys
        # By key: the lease bytes, when they were first seen, and when the time of the value is up.
        self._leases: dict[str, tuple[bytes, float, float]] = {}
        self._due: SortedList[tuple[float, str]] = SortedList()
        # Marks the timers that this object saves, because those of an earlier start may be from
        # another clock. None: all timers have had room so far.
        self._incarnation: bytes | None = None

    def __contains__(self, name: str) -> bool:
        """Return whether the value of a key expires, as far as is known here."""
        return name in self._leases

    def __len__(self) -> int:
        """Return how many such keys are here."""
        return len(self._leases)

    def note(self, name: str, key: Key) -> None:
        """Take note of the latest value of a key. It may be the same value as before."""
        before = name in self._leases
        if self._count_time(name, key) != before:
            self._keys.expiring[name] = not before

    def _count_time(self, name: str, key: Key) -> bool:
        """Count the time of the latest value of a key if it expires. Return whether it does."""
        lease = _lease_of(key)
        self._set_timer(name, lease, leases.now())
        return lease is not None

    def _set_timer(self, name: str, lease: leases.Lease | None, since: float) -> None:
        """Count the time of a lease from ``since``, or from earlier if it is counted already."""
        before = self._leases.pop(name, None)
        if before is not None:
            lease_id, first_seen, due = before
            self._due.remove((due, name))
            if lease is not None and lease.bytes == lease_id:
                since = min(since, first_seen)
        if lease is None:
            return
        due = since + lease.ttl
        self._leases[name] = lease.bytes, since, due
        self._due.add((due, name))
        if len(self._due) > MAX_EXPIRING:
            _, last = self._due.pop()
            del self._leases[last]
            self.complete = False
            if self._incarnation is None:
                self._incarnation = new_id()
                logger.warning("more than %d values have a ttl: some may expire late", MAX_EXPIRING)

    def look(self, after: str) -> str | None:
        """Look at some of the keys behind ``after`` that may have such a value, in order.

        Returns:
            The last of them; None: there are no more.

        Raises:
            StoreError: the disk cannot be read.
        """
        keys = self._keys
        names = keys.may_expire(after, _LOOKED_AT)
        keys.evict(0)
        keys.prefetch([name for name in names if name not in keys.hot])
        for name in names:
            # It may be long until the next turn. A row that is left over only costs a look.
            if not self._count_time(name, keys.hot[name]) and len(keys.expiring) < MAX_EXPIRING:
                keys.expiring[name] = False
        if self._incarnation is not None:
            self._merge_saved_timers(names, self._incarnation)
        return names[-1] if names else None

    def _merge_saved_timers(self, names: list[str], incarnation: bytes) -> None:
        """Resume the timers that are saved for these keys, and save one for each that has none."""
        now = leases.now()
        new = {}
        for name, saved in zip(names, self._keys.timers(names), strict=True):
            lease = _lease_of(self._keys.hot[name])
            if lease is None:
                continue
            head = incarnation + lease.bytes
            if saved is not None and saved.startswith(head):
                self._set_timer(name, lease, *_SECONDS.unpack_from(saved, len(head)))
            else:
                new[name] = head + _SECONDS.pack(now)
        self._keys.save_timers(new)

    def expired(self, *, newest_first: bool = False) -> Iterator[str]:
        """Yield the keys whose time is up, by default in the order in which they expired."""
        later = (math.nextafter(leases.now(), math.inf), "")
        for _, name in self._due.irange(maximum=later, reverse=newest_first):
            yield name

    def has_expired(self, name: str) -> bool:
        """Return whether the time of a key is up."""
        return name in self._leases and self._leases[name][2] <= leases.now()


def _lease_of(key: Key) -> leases.Lease | None:
    """Return the lease of the latest value of a key, or None if it does not expire."""
    ver = key.latest
    chosen = key.register(ver).chosen if 0 <= ver < MAX_VERSION else None
    return None if chosen is None else leases.lease_of(chosen.value)
