"""The feed of an acceptor: which keys have changed lately, in the order of their latest change.

Each change has a number, its *place*. Whoever has seen all up to a place asks what came after it.
A feed begins when somebody follows it, and ends when nobody has done so for a while.
"""

from __future__ import annotations

from collections import OrderedDict

import trio

from ..identity import new_id
from ..limits import FEED_TIME, MAX_FEED_KEYS
from ..paxos.messages import Follow


class Feed:
    """The keys that have changed since this feed began.

    Attributes:
        incarnation: the id of the feed.
        offset: the place of the latest change.
    """

    __slots__ = ("_dropped", "_keys", "_until", "incarnation", "offset")

    def __init__(self) -> None:
        self.offset = 0
        self.incarnation = new_id()
        self._dropped = 0  # the place of the latest change that is forgotten
        # By key: the place of its latest change, and its latest version. In the order of places.
        self._keys: OrderedDict[str, tuple[int, int]] = OrderedDict()
        self._until = 0.0  # when the feed ends, if nobody follows it

    @property
    def over(self) -> bool:
        """Whether nobody has followed the feed for a while."""
        return trio.current_time() > self._until

    def note(self, key: str, latest: int) -> bool:
        """Take note of the latest version of a key, and return whether it is a new one."""
        if key in self._keys and self._keys[key][1] == latest:
            return False
        self.offset += 1
        self._keys[key] = self.offset, latest
        self._keys.move_to_end(key)
        if len(self._keys) > MAX_FEED_KEYS:
            _, (self._dropped, _) = self._keys.popitem(last=False)
        return True

    def since(self, follow: Follow) -> list[tuple[int, str]] | None:
        """Return which keys have changed since a place, in the order of their places.

        This is None if nobody knows any more, for it was long ago, or in another feed.
        """
        self._until = trio.current_time() + FEED_TIME
        if follow.incarnation != self.incarnation or follow.offset < self._dropped:
            return None
        found = []
        for key, (offset, _) in reversed(self._keys.items()):
            if offset <= follow.offset:
                break
            if key.startswith(follow.prefix):
                found.append((offset, key))
        return found[::-1]
