"""The iterators of :meth:`.KV.watch` and :meth:`.KV.watch_prefix`."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from functools import partial

import trio

from .client.client import Client
from .client.following import Following
from .entry import Entry
from .errors import ProtocolError
from .paxos.messages import NO_TOP
from .paxos.operation import Known, Latest
from .values import to_entry


class Watch(AsyncIterator[Entry]):
    """Iterates over the latest entries of a key.

    Besides the version of the last entry, it has no state: it asks the acceptors only while
    somebody awaits the next one. A call that fails or is cancelled loses nothing.

    Args:
        client: asks the acceptors.
        key: the key.
        after: return only entries above this version; None: also the first one.
    """

    def __init__(self, client: Client, key: str, after: int | None) -> None:
        self._client = client
        self._key = key
        self._ver = NO_TOP if after is None else after
        self._begun = False

    @trio.lowlevel.enable_ki_protection
    async def __anext__(self) -> Entry:
        while True:
            known: Known | None
            if self._begun:
                known = await self._client.newer(self._key, self._ver)
            else:
                self._client.begin()
                get = partial(self._client.get, self._key)
                known = await self._client.watching.read(f"watch {self._key!r}", self._key, get)
                self._begun = True
            if known is not None and known[0] > self._ver:  # else another task was first
                self._ver = known[0]
                return to_entry(self._key, known[0], known[3])


class PrefixWatch(AsyncIterator[Entry]):
    """Iterates over the latest entries of all keys with a prefix.

    Args:
        client: asks the acceptors.
        prefix: what the keys begin with.
    """

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._following = Following(client, prefix)
        self._news: deque[tuple[str, Latest | ProtocolError]] = deque()
        self._waiting = trio.Lock()  # several tasks may share the iterator

    def __length_hint__(self) -> int:
        """Return how many entries come at least before it waits."""
        return len(self._news)

    @trio.lowlevel.enable_ki_protection
    async def __anext__(self) -> Entry:
        self._client.begin()
        async with self._waiting:
            while not self._news:
                self._news += await self._following.updates()
            key, latest = self._news.popleft()
        if isinstance(latest, ProtocolError):
            raise latest
        return to_entry(key, latest.ver, latest.proposal.value)
