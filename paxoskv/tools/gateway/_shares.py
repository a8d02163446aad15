"""Fairness: no client can use up what the others need.

**Capacity** for requests, blocking queries and large bodies follows one rule: a client may hold no
more than remains free. Of 16 places, a greedy client gets 8, a second gets 4, and a newcomer still
finds some. A request beyond that is refused at once.

**Processor time** needs another rule. The event loop serves all tasks alike, so a client with a
thousand connections would get a thousand times as much time as a client with one. So each client
has at most ``MAX_SLOTS`` operations in progress, and one long listing or recursive delete. Its
other requests wait for a free slot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final
from weakref import WeakValueDictionary

import trio

from paxoskv.limits import KIB

from ._refusals import failed, too_many
from .limits import BLOCKING_FRACTION, MAX_BUFFERED_BYTES, MAX_QUEUE_TIME, MAX_SLOTS

_SMALL_BYTES: Final = 16 * KIB  # smaller bodies are not counted: the connection limit bounds them
_UNCOUNTED: Final = nullcontext()


class Capacity:
    """A number of requests or bytes, of which clients hold parts for a while.

    Attributes:
        used: how much all clients hold.
    """

    def __init__(self, total: int, what: str) -> None:
        self.used = 0
        self._total = total
        self._what = what
        self._held: dict[str, int] = {}

    def take(self, client: str, amount: int = 1) -> None:
        """Add to what a client holds.

        Raises:
            HttpError: the client would then hold more than remains free.
        """
        held = self._held.get(client, 0) + amount
        if held > self._total - self.used - (amount if client in self._held else 0):
            raise too_many(self._what)
        self._held[client] = held
        self.used += amount

    def give_back(self, client: str, amount: int = 1) -> None:
        """Undo :meth:`take`."""
        self.used -= amount
        self._held[client] -= amount
        if not self._held[client]:
            del self._held[client]


class ConcurrencyLimit:
    """A semaphore with a bounded wait. Unlike trio's, it does not yield while it is free."""

    def __init__(self, slots: int) -> None:
        self._semaphore = trio.Semaphore(slots)

    async def __aenter__(self) -> None:
        if self._semaphore.value:
            self._semaphore.acquire_nowait()
            return
        with trio.move_on_after(MAX_QUEUE_TIME):
            await self._semaphore.acquire()
            return
        raise failed("the request has waited too long behind others; try again")

    async def __aexit__(self, *_: object) -> None:
        self._semaphore.release()


class Share:
    """What one client has in progress.

    Attributes:
        slot: a request holds this during an operation in the cluster.
        bulk_slot: a request holds this instead if its operation reads or writes many keys.
    """

    def __init__(self, client: str, buffers: Capacity) -> None:
        self.slot = ConcurrencyLimit(MAX_SLOTS)
        self.bulk_slot = ConcurrencyLimit(1)
        self._client = client
        self._buffers = buffers
        self._users: Counter[int] = Counter()

    def buffering(self, buffer: object, size: int) -> AbstractContextManager[None]:
        """Count a buffer against the client's limit, for the duration of a ``with`` block.

        A buffer that several of the client's requests share counts once.

        Raises:
            HttpError: the client has too much buffered.
        """
        return _UNCOUNTED if size <= _SMALL_BYTES else self._counting(buffer, size)

    @contextmanager
    def _counting(self, buffer: object, size: int) -> Iterator[None]:
        if id(buffer) not in self._users:
            self._buffers.take(self._client, size)
        self._users[id(buffer)] += 1
        try:
            yield
        finally:
            self._users[id(buffer)] -= 1
            if not self._users[id(buffer)]:
                del self._users[id(buffer)]
                self._buffers.give_back(self._client, size)


class Shares:
    """The shares of all clients of a gateway that accepts ``connections`` connections.

    Attributes:
        queries: for blocking queries.
        requests: for other requests, so that a client's queries cannot delay its renewals.
        buffers: for large bodies, in bytes.
    """

    def __init__(self, connections: int) -> None:
        blocking = int(connections * BLOCKING_FRACTION)
        self.queries = Capacity(blocking, "blocking queries")
        self.requests = Capacity(connections - blocking, "requests in progress")
        self.buffers = Capacity(MAX_BUFFERED_BYTES, "large requests and unread responses")
        self._shares: WeakValueDictionary[str, Share] = WeakValueDictionary()

    def of(self, client: str) -> Share:
        """Return the share of a client. It is forgotten when no request refers to it."""
        share = self._shares.get(client)
        if share is None:
            share = self._shares[client] = Share(client, self.buffers)
        return share
