"""What clients watch: keys of which they await a newer version, and prefixes that they follow.

A watch has no task, event or alarm of its own. Each connection has one task that tells its client
the news, and makes an answer only when those before it have left. So a client that does not read
costs no memory, however large the values are.
"""

from __future__ import annotations

from collections import deque
from typing import TypeAlias

import trio

from ..limits import MAX_PAGE_BYTES, MAX_PAGE_KEYS, MAX_WATCHES
from ..paxos.messages import MEMBERS, Changes, Follow, Proposal, Watch
from ..storage.keys import Keys
from ._feed import Feed

_Place: TypeAlias = "tuple[News, int]"
"""Where a watch belongs: to a connection, and there to the frame with this number."""


class Watches(dict[str, dict[_Place, int]]):
    """The watches at one acceptor, by key, each with the version that its client knows.

    Attributes:
        count: how many there are, with those that have ended and are not answered yet.
        feed: the keys that have changed, if somebody follows some of them.
    """

    __slots__ = ("_followers", "count", "feed")

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        self.feed: Feed | None = None
        self._followers: dict[str, dict[_Place, None]] = {}  # by prefix

    def add(self, offset: _Place, request: Watch | Follow) -> None:
        """Add a watch."""
        if isinstance(request, Watch):
            self.setdefault(request.key, {})[offset] = request.known
        else:
            self._followers.setdefault(request.prefix, {})[offset] = None

    def remove(self, offset: _Place, request: Watch | Follow) -> None:
        """Remove a watch."""
        if isinstance(request, Watch):
            del self[request.key][offset]
            if not self[request.key]:
                del self[request.key]
        else:
            del self._followers[request.prefix][offset]
            if not self._followers[request.prefix]:
                del self._followers[request.prefix]

    def tell(self, key: str, latest: int) -> None:
        """Let all who watch a key be told that this is the latest version known to be chosen."""
        for (news, number), known in [*self.get(key, {}).items()]:
            if latest > known:
                news.end(number)
        if self.feed is not None and key != MEMBERS and self.feed.note(key, latest):
            for end in range(len(key) + 1):
                for news, number in [*self._followers.get(key[:end], ())]:
                    news.end(number, unseen=1)

    def changes(self, follow: Follow, keys: Keys) -> Changes:
        """Return what has changed, as much as a page may hold."""
        feed = self.feed = self.feed or Feed()
        changed = feed.since(follow)
        if changed is None:
            return Changes(feed.incarnation, feed.offset, None)
        items: list[tuple[str, int, Proposal]] = []
        size, told = 0, follow.offset
        for offset, name in changed:
            if len(items) == MAX_PAGE_KEYS or size >= MAX_PAGE_BYTES:
                break
            told = offset
            ver, proposal = keys.get(name).latest_chosen()
            if proposal is not None:  # or a disk that failed has made it forget
                items.append((name, ver, proposal))
                size += len(proposal.value or b"")
        else:
            told = feed.offset
        return Changes(feed.incarnation, told, tuple(items))

    def sweep(self) -> None:
        """End the feed if nobody follows it any more."""
        if self.feed is not None and not self._followers and self.feed.over:
            self.feed = None


class News:
    """The watches of one connection, and which of them are to be answered.

    Args:
        watches: all watches at the acceptor.
    """

    __slots__ = ("_all", "_closed", "_due", "_idle", "_waiting")

    def __init__(self, watches: Watches) -> None:
        self._all = watches
        self._waiting: dict[int, Watch | Follow] = {}  # by the number of the frame
        self._due: deque[tuple[int, Watch | Follow]] = deque()
        self._closed = False
        self._idle = trio.lowlevel.ParkingLot()

    def begin(self, number: int, request: Watch | Follow) -> bool:
        """Begin a watch, and return whether there was room for it.

        Args:
            number: the number of its frame.
            request: what to watch. There is no news of it yet.
        """
        if self._closed or self._all.count >= MAX_WATCHES or number in self._waiting:
            return False
        self._all.count += 1
        self._all.add((self, number), request)
        self._waiting[number] = request
        return True

    def end(self, number: int, unseen: int = 0) -> None:
        """End a watch, so that it is answered. If there is none with this number, do nothing.

        Args:
            number: the number of its frame.
            unseen: for a Follow, how many of the latest changes in the feed may be news for it.
        """
        request = self._waiting.pop(number, None)
        if request is None:
            return
        self._all.remove((self, number), request)
        if isinstance(request, Follow) and self._all.feed is not None:
            # No earlier change concerns it, or it would have ended then.
            request = request._replace(offset=self._all.feed.offset - unseen)
        self._due.append((number, request))
        self._idle.unpark()

    async def next(self) -> tuple[int, Watch | Follow]:
        """Wait until a watch is to be answered, and return it with the number of its frame."""
        while not self._due:
            await self._idle.park()
        self._all.count -= 1
        return self._due.popleft()

    def close(self) -> None:
        """Forget all watches, for the connection has ended. Frames may still be under way."""
        self._closed = True
        for number in [*self._waiting]:
            self.end(number)
        self._all.count -= len(self._due)
        self._due.clear()
