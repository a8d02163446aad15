"""The keys that have changed since a checkpoint began, with ordered iteration for scans."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, islice

from sortedcontainers import SortedList

from ..paxos.keyspace import Key


class _Ordered(dict[str, Key]):
    """A dict of keys that is sorted lazily, when ordered iteration is requested."""

    def __init__(self) -> None:
        super().__init__()
        self._names: SortedList[str] = SortedList()  # sorted index of the earliest insertions

    def remove(self, name: str) -> None:
        """Remove a key if it is present."""
        if self.pop(name, None) is not None:
            self._names.discard(name)

    def after(self, prefix: str, after: str) -> Iterator[tuple[str, Key]]:
        """Yield the keys that begin with ``prefix`` and sort after ``after``, in order."""
        self._names.update([*islice(reversed(self), len(self) - len(self._names))])
        start = max(prefix, after)
        for name in self._names.irange(start, inclusive=(start != after, True)):
            if not name.startswith(prefix):
                break
            yield name, self[name]


class ChangedKeys(_Ordered):
    """Changed keys. Those that were dead when marked are in ``dead`` instead.

    A key that has changed again since may be in both.

    Attributes:
        unanimous: for some of the keys, a version that has the vote of every member.
    """

    def __init__(self) -> None:
        super().__init__()
        self.dead = _Ordered()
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
