"""The feed of an acceptor: the recently changed keys, in the order of their latest change.

A client that watches a prefix (a *follower*) must not miss what changes between two of its
requests. So each change gets the next offset in the feed, and a follower asks for the changes after
the last offset that it has seen. To cost nothing otherwise, the feed exists only from the first
such request until ``FEED_TIME`` has passed without a follower.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

import trio

from paxoskv._base.identity import new_id
from paxoskv.limits import FEED_TIME
from paxoskv.paxos.messages import NO_TOP
from paxoskv.wire.messages import Follow

MAX_FEED_KEYS: Final = 16_384
"""The most changed keys in an acceptor's feed. A follower that is further behind must read all keys
again."""


class Feed:
    """The keys that have changed since this feed began.

    Attributes:
        incarnation: the id of the feed.
        offset: the offset of the latest change.
    """

    __slots__ = ("_dropped", "_keys", "_until", "incarnation", "offset")

    def __init__(self) -> None:
        self.offset = 0
        self.incarnation = new_id()
        self._dropped = 0  # the offset of the latest change that was evicted
        # By key: the offset of its latest change, and its latest version, which is None once it
        # is purged. Ordered by offset.
        self._keys: OrderedDict[str, tuple[int, int | None]] = OrderedDict()
        self._until = 0.0  # when the feed ends, unless it is read again

    @property
    def is_abandoned(self) -> bool:
        """Whether the feed has had no reader for ``FEED_TIME``."""
        return trio.current_time() > self._until

    def add(self, key: str, latest: int) -> bool:
        """Record the latest version of a key, and return whether it is new to the feed."""
        offset, known = self._keys.get(key, (0, NO_TOP))
        if known == latest and offset:
            return False
        if known is None:  # the new entry would hide that the key had changed before its purge
            self._dropped = max(self._dropped, offset)
        self.offset += 1
        self._keys[key] = self.offset, latest
        self._keys.move_to_end(key)
        if len(self._keys) > MAX_FEED_KEYS:
            _, (offset, _) = self._keys.popitem(last=False)
            self._dropped = max(self._dropped, offset)
        return True

    def on_purge(self, key: str) -> None:
        """Record that a purge has forgotten a key."""
        if key in self._keys:
            self._keys[key] = self._keys[key][0], None

    def since(self, follow: Follow) -> list[tuple[int, str]] | None:
        """Return the keys that have changed since the follower's offset, ordered by offset.

        Return None if these changes were evicted, or the offset belongs to another feed.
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
