"""The expiry timers of one acceptor.

A value's timer starts when the acceptor first learns that it is the latest version, and restarts
only with a new lease id. A restart of the acceptor restarts all timers: `ExpiryIndex` lists the
keys to check.

Memory holds only the ``MAX_EXPIRING`` timers that are due first. The others are evicted, and found
again by repeated scans of the index. If such a timer restarted at each scan, its value might never
expire. So after the first eviction, a scan also stores in each key's expiry row when it first saw
the lease, and a later scan resumes the timer from that time.
"""

from __future__ import annotations

import logging
import math
import struct
from collections.abc import Iterator
from typing import Final

from sortedcontainers import SortedList

from paxoskv import leases
from paxoskv._base.identity import new_id
from paxoskv.limits import MAX_EXPIRING, MAX_VERSION
from paxoskv.member.storage.keys import Keys
from paxoskv.paxos.keyspace import Key

logger: Final = logging.getLogger("paxoskv.acceptor._expiring")

_SCAN_KEYS: Final = 32  # keys per step of a scan; other tasks run between steps
_SECONDS: Final = struct.Struct(">d")


class Expiring:
    """The keys whose latest value expires.

    Args:
        keys: the acceptor's keys.

    Attributes:
        complete: whether every such key has a timer. False after a start, and after an overflow.
    """

    __slots__ = ("_due", "_incarnation", "_keys", "_leases", "complete")

    def __init__(self, keys: Keys) -> None:
        self.complete = False
        self._keys = keys
        # By key: the lease id, when it was first seen, and when the value expires.
        self._leases: dict[str, tuple[bytes, float, float]] = {}
        self._due: SortedList[tuple[float, str]] = SortedList()
        # Tags the timers that this object stores. Those of an earlier start are ignored, because
        # they may be from another clock. None until a timer has been evicted.
        self._incarnation: bytes | None = None

    def __contains__(self, name: str) -> bool:
        """Return whether a key has a timer."""
        return name in self._leases

    def __len__(self) -> int:
        """Return the number of timers."""
        return len(self._leases)

    def update(self, name: str, key: Key) -> None:
        """Start, keep or stop a key's timer, according to its latest value. This is idempotent."""
        before = name in self._leases
        if self._update_timer(name, key) != before:
            self._keys.expiry.changed[name] = not before

    def _update_timer(self, name: str, key: Key) -> bool:
        """Set a key's timer from its latest value. Return whether that value expires."""
        lease = _lease_of(key)
        self._set_timer(name, lease, leases.now())
        return lease is not None

    def _set_timer(self, name: str, lease: leases.Lease | None, since: float) -> None:
        """Run a lease's timer from ``since``, or from its earlier start. None: stop the timer."""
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

    def postpone(self, name: str, seconds: float) -> None:
        """If a key has expired, let it expire again after some seconds."""
        if self.has_expired(name):
            lease_id, first_seen, due = self._leases[name]
            self._due.remove((due, name))
            due = leases.now() + seconds
            self._leases[name] = lease_id, first_seen, due
            self._due.add((due, name))

    def scan(self, after: str) -> str | None:
        """Load the timers of the next few keys after ``after`` that may have an expiring value.

        Returns:
            The last of these keys; None: there are no more.

        Raises:
            StoreError: the disk cannot be read.
        """
        keys = self._keys
        names = keys.expiry.may_expire(after, _SCAN_KEYS)
        keys.evict(0)
        keys.prefetch([name for name in names if name not in keys.hot])
        changed = keys.expiry.changed
        for name in names:
            # If the value does not expire, mark its expiry row for deletion. The marks stay in
            # memory until the next checkpoint, so they are limited. A stale row costs one read.
            if not self._update_timer(name, keys.hot[name]) and len(changed) < MAX_EXPIRING:
                changed[name] = False
        if self._incarnation is not None:
            self._merge_stored_timers(names, self._incarnation)
        return names[-1] if names else None

    def _merge_stored_timers(self, names: list[str], incarnation: bytes) -> None:
        """Resume the stored timers of these keys, and store one for each that has none."""
        now = leases.now()
        new = {}
        for name, stored in zip(names, self._keys.expiry.read_timers(names), strict=True):
            lease = _lease_of(self._keys.hot[name])
            if lease is None:
                continue
            head = incarnation + lease.bytes
            if stored is not None and stored.startswith(head):
                self._set_timer(name, lease, *_SECONDS.unpack_from(stored, len(head)))
            else:
                new[name] = head + _SECONDS.pack(now)
        self._keys.expiry.write_timers(new)

    def expired(self, *, newest_first: bool = False) -> Iterator[str]:
        """Yield the keys that have expired, by default in the order in which they expired."""
        later = (math.nextafter(leases.now(), math.inf), "")
        for _, name in self._due.irange(maximum=later, reverse=newest_first):
            yield name

    def has_expired(self, name: str) -> bool:
        """Return whether a key's timer has run out."""
        if name not in self._leases:
            return False
        _, _, due = self._leases[name]
        return due <= leases.now()


def _lease_of(key: Key) -> leases.Lease | None:
    """Return the lease of the latest value of a key, or None if it does not expire."""
    ver = key.latest
    chosen = key.register(ver).chosen if 0 <= ver < MAX_VERSION else None
    return None if chosen is None else leases.lease_of(chosen.value)
