"""The latest versions that a client has seen.

A chosen version never changes, so a remembered one is never wrong, but it may no longer be the
latest. A put tries the version after it, and the replies show whether there are later ones.
"""

from __future__ import annotations

from typing import Final

from ..limits import MAX_VERSION_CACHE_BYTES
from ..paxos.operation import VALUE, VERSION, Known

_OVERHEAD_BYTES: Final = 512  # of one entry in memory, roughly
_GENERATION_BYTES: Final = MAX_VERSION_CACHE_BYTES // 2


class VersionCache:
    """The highest chosen version that the client has seen of each key.

    There are two generations: those used lately, and those before. When the first takes half of
    ``MAX_VERSION_CACHE_BYTES``, the second is forgotten, and the first takes its place.
    """

    __slots__ = ("_before", "_lately", "_size")

    def __init__(self) -> None:
        self._lately: dict[str, Known] = {}
        self._before: dict[str, Known] = {}
        self._size = 0  # of the first generation

    def known(self, key: str) -> Known | None:
        """Return the highest version seen of a key as a flat tuple, or None."""
        known = self._lately.get(key)
        if known is None and (known := self._before.get(key)) is not None:
            self.keep(key, known)
        return known

    def keep(self, key: str, known: Known) -> None:
        """Remember a version that was chosen, unless a higher one is remembered."""
        before = self._lately.get(key)
        if before is None:
            before = self._before.pop(key, None)
            self._size += _OVERHEAD_BYTES + 4 * len(key)
        else:
            self._size -= len(before[VALUE] or b"")
        if before is not None and before[VERSION] > known[VERSION]:
            known = before
        self._lately[key] = known
        self._size += len(known[VALUE] or b"")
        if self._size > _GENERATION_BYTES:
            self._before, self._lately, self._size = self._lately, {}, 0
