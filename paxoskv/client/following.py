"""Following all keys with a prefix: first their latest versions, then each newer one.

Each acceptor has a *feed* of the keys that have changed: see :class:`~.messages.Follow`. Whatever
is chosen comes into the feeds of a quorum. So who reads all keys once, and from before that on
follows the feeds of a quorum without a gap, misses nothing. If a feed has a gap, because its
acceptor was started anew, or the client was away for long, and the others are too few, all keys are
read again. New changes do not have to wait for that.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from ..errors import ProtocolError
from ..paxos.messages import NO_TOP, AcceptorId
from ..paxos.operation import Latest
from ._waits import FeedWait
from .client import Client

_MOMENT: Final = 0.005  # for so many seconds it waits for changes before it reads on


class Following:
    """Finds what is new among the keys with a prefix, for one caller at a time.

    If a call is cancelled or fails, nothing is lost. Between two calls, this costs nothing.

    Args:
        client: asks the acceptors.
        prefix: what the keys begin with.
    """

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        # The latest version that was heard of each key, also of those that are deleted: an acceptor
        # may tell of older ones later. And the keys that have a value, as far as the caller knows.
        self._heard: dict[str, int] = {}
        self._there: set[str] = set()
        self._after: str | None = None  # the key after which to read on; None: all are read
        self._feeds_first = False  # whether to ask for changes before the next page of keys
        self._feeds = FeedWait(client.cluster, prefix)
        self._complete: set[AcceptorId] = set()  # whose feeds have no gap since all keys were read

    async def news(self) -> list[tuple[str, Latest | ProtocolError]]:
        """Wait for newer versions, and return some of them, or the error if one cannot be found.

        A tombstone is news only if the key had a value before, as far as the caller knows.
        """
        while True:
            news: list[tuple[str, Latest | ProtocolError]] = []
            if self._after is None:
                news = await self._follow()
            elif self._feeds_first:
                with trio.move_on_after(_MOMENT):
                    news = await self._follow()
                self._feeds_first = False
            else:
                read = partial(self._client.page, self._prefix, self._after)
                what = f"watch_prefix {self._prefix!r}"
                page, self._after = await self._client.watching.read(what, self._feeds.key, read)
                news = [item for item in page.items() if self._is_new(*item)]
                self._feeds_first = True
            if news:
                return news

    def _is_new(self, key: str, latest: Latest | ProtocolError) -> bool:
        """Return whether this is news, and take note of it."""
        if isinstance(latest, ProtocolError):
            return True
        if latest.ver <= self._heard.get(key, NO_TOP):
            return False
        self._heard[key] = latest.ver
        was_there = key in self._there
        if latest.proposal.value is None:
            self._there.discard(key)
            return was_there
        self._there.add(key)
        return True

    async def _follow(self) -> list[tuple[str, Latest | ProtocolError]]:
        """Wait until feeds tell of changes, or until all keys must be read."""
        news: list[tuple[str, Latest | ProtocolError]] = []
        changes = await self._client.watching.changes(self._feeds)
        for acceptor, (_, _, items) in changes.items():
            if items is None:
                self._complete.discard(acceptor)
            for key, ver, proposal in items or ():
                latest = Latest(ver, proposal)
                if self._is_new(key, latest):
                    news.append((key, latest))
        cluster, places = self._client.cluster, self._feeds.places
        for former in places.keys() - cluster.links:
            del places[former]
            self._complete.discard(former)
        if cluster.quorums.reached(places) and not cluster.quorums.reached(self._complete):
            self._complete = {*places}
            self._after = ""
        return news
