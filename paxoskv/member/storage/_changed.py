"""The dirty keys: those that have changed since the last checkpoint began.

A scan must merge these keys with the stored ones, in order. But a sorted insertion would slow down
every write, even if nobody scans. So the keys are in a plain dict, and only a scan adds the new
names to a sorted index.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, islice, tee
from typing import Final

from sortedcontainers import SortedList

from paxoskv.limits import MAX_KEY_BYTES
from paxoskv.paxos.keyspace import Key

_BEYOND: Final = "\U0010ffff" * MAX_KEY_BYTES  # sorts above the rest of any key


class OrderedKeys(dict[str, Key]):
    """A dict of keys that is sorted lazily, when ordered iteration is requested."""

    def __init__(self) -> None:
        super().__init__()
        self._names: SortedList[str] = SortedList()  # the dict's first len(_names) keys, sorted

    def remove(self, name: str) -> None:
        """Remove a key if it is present."""
        if self.pop(name, None) is not None:
            self._names.discard(name)

    def sort(self) -> None:
        """Add the new names to the sorted index."""
        self._names.update([*islice(reversed(self), len(self) - len(self._names))])

    def after(self, prefix: str, after: str) -> Iterator[tuple[str, Key]]:
        """Iterate in order over the keys that begin with ``prefix`` and sort after ``after``."""
        return self.between(max(prefix, after + "\0"), prefix + _BEYOND)

    def between(self, start: str, end: str) -> Iterator[tuple[str, Key]]:
        """Iterate in order over the keys from ``start`` on and below ``end``."""
        self.sort()
        names, again = tee(self._names.irange(start, end, (True, False)))
        return zip(names, map(self.__getitem__, again), strict=True)


class ChangedKeys(OrderedKeys):
    """The dirty keys that are live, by name. :mod:`.keys` defines *live* and *dead*.

    Attributes:
        dead: the keys that were dead when they were marked as changed. A key that has changed again
            since then may be in both dicts.
        unanimous: for some of the keys, a version that has the vote of every member.
    """

    def __init__(self) -> None:
        super().__init__()
        self.dead = OrderedKeys()
        self.unanimous: dict[str, int] = {}

    def __bool__(self) -> bool:
        return len(self) + len(self.dead) > 0

    def find(self, name: str) -> Key | None:
        """Return a key, dead or live, or None if it has not changed."""
        return self.get(name) or self.dead.get(name)

    def mark_unanimous(self, versions: Mapping[str, int]) -> None:
        """Record versions for which every member has voted. Keys that are not here are ignored."""
        dead = self.dead
        self.unanimous |= {key: ver for key, ver in versions.items() if key in self or key in dead}

    def each(self) -> Iterator[tuple[str, Key]]:
        """Iterate over all keys, dead or not."""
        dead = ((name, key) for name, key in self.dead.items() if name not in self)
        return chain(self.items(), dead)
