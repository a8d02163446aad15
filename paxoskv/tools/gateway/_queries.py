"""Blocking queries: a GET with ``?index=N`` waits until its result no longer has the index N.

Thousands of clients may wait for the same key or prefix. So equal queries share their reads, their
watch, and the body of their response.

**A query blocks only while the client's index equals the current one.** Any other index, such as
one from before a restore, is answered at once, unless :mod:`._pacing` delays it. The index of a key
is its ModifyIndex.

**A listing has no natural index**, because no log orders the writes to different keys. A sum of
versions would have to read every tombstone. A digest of the keys and versions lets any gateway tell
whether a client is up to date, but clients that compare indexes with ``>`` would drop half of all
changes. So the index is a counter of 18 bits, followed by a digest of 32. The counter comes from
the client's own index, and rises by one if the digest differs: a client that sends (7, old digest)
gets (8, new digest). With probability 2**-32, a change goes unnoticed until the next one.

**A listing's index stays below ``HIGH_INDEX``**, for the reason in :mod:`._keys`. So after 262,143
changes, the counter returns to 1. Clients can cope, because Consul's indexes can go back too.

**No change is missed.** A watch only says when to read again. Every answer comes from a read that
began after its request arrived, and the watch starts from the versions of that read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final, Protocol

import trio

from paxoskv._base.tasks import map_concurrently
from paxoskv.net.http import Response

from ._pacing import Pacing
from ._shared_read import SharedRead
from ._shares import Capacity, Share
from .limits import HIGH_INDEX, OUTDATED_INDEX_DELAY

_DIGEST_BITS: Final = 32
_MAX_COUNT: Final = (HIGH_INDEX >> _DIGEST_BITS) - 1


@dataclass(frozen=True)
class Snapshot:
    """The result of a read.

    Attributes:
        state: equal for two reads only if nothing has changed between them.
        response: the answer, without its index.
        index: maps the client's index, or 0 if it sent none, to the index of the response.
        watches: async functions. When the result may have changed, at least one of them returns.
        state_bytes: the rough size of ``state`` if that can far exceed the response; otherwise 0.
    """

    state: object
    response: Response
    index: Callable[[int], int]
    watches: Sequence[Callable[[], Awaitable[None]]]
    state_bytes: int = 0


class View(Hashable, Protocol):
    """What a query asks for. Equal views have equal results, whoever asks."""

    async def read(self, share: Share, previous: Snapshot | None) -> Snapshot:
        """Read the result. If nothing has changed, this may return ``previous``."""


def digest_index(content: bytes) -> Callable[[int], int]:
    """Return :attr:`Snapshot.index` for a result that has no version of its own."""
    digest = int.from_bytes(blake2b(content, digest_size=_DIGEST_BITS // 8).digest())

    def index(known: int) -> int:
        count, known_digest = divmod(known, 1 << _DIGEST_BITS)
        if _is_digest_index(known) and known_digest == digest:
            return known
        return ((count % _MAX_COUNT + 1) << _DIGEST_BITS) + digest

    return index


def _is_digest_index(index: int) -> bool:
    return 0 < index >> _DIGEST_BITS <= _MAX_COUNT


@dataclass
class _SharedWatch:
    """The task that watches one snapshot, and the queries that wait for it."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    waiters: dict[trio.CancelScope, None] = field(default_factory=dict)  # in order of arrival
    error: Exception | None = None


class _Topic:
    """The state that the queries for one view share.

    A read for one client counts against that client's concurrency limit. A read for several clients
    counts against the share ``common``, so that a busy client cannot make the others wait.

    Attributes:
        users: how many queries each client has here. A topic without users is dropped.
        watch: watches the latest snapshot; None: no query has waited since that was read.
    """

    def __init__(self, view: View, nursery: trio.Nursery, common: Share) -> None:
        self.users: Counter[Share] = Counter()
        self.watch: _SharedWatch | None = None
        self._view = view
        self._nursery = nursery
        self._common = common
        self._reads = SharedRead[Snapshot]()
        self._private_read = trio.CancelScope()
        self._latest: Snapshot | None = None

    def join(self, share: Share) -> None:
        self.users[share] += 1
        if len(self.users) > 1:
            self._private_read.cancel()

    def leave(self, share: Share) -> None:
        self.users[share] -= 1
        if not self.users[share]:
            del self.users[share]

    async def _read_view(self) -> Snapshot:
        if len(self.users) == 1:
            with trio.CancelScope() as self._private_read:
                return await self._view.read(next(iter(self.users)), self._latest)
        return await self._view.read(self._common, self._latest)

    async def read(self) -> Snapshot:
        async def read() -> Snapshot:
            snapshot = await self._read_view()
            if self._latest is None or snapshot.state != self._latest.state:
                self._latest = snapshot
                self.end_watch()
            return self._latest

        return await self._reads.run(read)

    async def wait(
        self, seen: Snapshot, deadline: float, hang_up: Callable[[], Awaitable[None]]
    ) -> Snapshot | None:
        """Wait until the view differs from ``seen``, or until the deadline.

        Returns:
            The latest snapshot, which at the deadline may still be ``seen``. None if ``hang_up``
            has returned, which means that the client has gone.
        """
        if seen is self._latest:
            if self.watch is None:
                self.watch = _SharedWatch()
                self._nursery.start_soon(self._run_watch, self.watch, seen)
            watch, waiter = self.watch, trio.CancelScope(deadline=deadline)
            watch.waiters[waiter] = None
            try:
                with waiter:
                    await hang_up()
                    return None
            finally:
                del watch.waiters[waiter]
            if watch.error is not None:
                raise watch.error
        return await self.read() if seen is self._latest else self._latest

    def end_watch(self) -> None:
        """Stop watching, and wake all queries."""
        if self.watch is not None:
            watch, self.watch = self.watch, None
            for scope in (watch.scope, *watch.waiters):
                scope.cancel()

    async def _run_watch(self, watch: _SharedWatch, seen: Snapshot) -> None:
        with watch.scope:
            try:
                while self.watch is watch:  # a read that finds a change ends the watch
                    await _race(seen.watches)
                    await self.read()
            except Exception as error:  # noqa: BLE001 - the queries raise it
                if self.watch is watch:
                    watch.error = error
                    self.end_watch()


class Queries:
    """The queries of one gateway. Their watches run in ``nursery``."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._topics: dict[View, _Topic] = {}
        self._common = Share("", Capacity(0, "buffers"))  # only its slots are used
        self._pacing = Pacing()
        self._is_stopping = False

    @property
    def watches(self) -> int:
        """For how many different views queries are waiting."""
        return sum(topic.watch is not None for topic in self._topics.values())

    def stop(self) -> None:
        """Let all queries answer now, as if their time were up."""
        self._is_stopping = True
        for topic in self._topics.values():
            topic.end_watch()

    async def run(
        self,
        view: View,
        share: Share,
        known: int,
        wait: float,
        hang_up: Callable[[], Awaitable[None]],
    ) -> Snapshot:
        """Read a view. While its index is ``known``, wait for a change, up to ``wait`` seconds.

        ``known`` is the client's index, or 0. The wait also ends when ``hang_up`` returns, which
        means that the client has gone.
        """
        deadline = trio.current_time() + wait
        topic = self._topics.get(view)
        if topic is None:
            topic = self._topics[view] = _Topic(view, self._nursery, self._common)
        topic.join(share)
        try:
            snapshot = await topic.read()
            delayed = snapshot if self._should_delay(view, snapshot, known) else None
            if delayed:
                deadline = min(deadline, trio.current_time() + OUTDATED_INDEX_DELAY)
            while snapshot.index(known) == known or snapshot is delayed:
                if self._is_stopping or trio.current_time() >= deadline:
                    break
                size = max(len(snapshot.response.body), snapshot.state_bytes)
                with share.buffering(snapshot, size):
                    later = await topic.wait(snapshot, deadline, hang_up)
                if later is None:
                    break
                snapshot = later
            self._pacing.record(view, snapshot.index(0), known)
            return snapshot
        finally:
            topic.leave(share)
            if not topic.users:
                topic.end_watch()
                del self._topics[view]

    def _should_delay(self, view: View, snapshot: Snapshot, known: int) -> bool:
        if known in {0, snapshot.index(known)}:
            return False
        result = snapshot.index(0)
        is_foreign = _is_digest_index(result) and not _is_digest_index(known)
        return self._pacing.should_delay(view, result, known, is_foreign=is_foreign)


async def _race(calls: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run calls until one of them returns or raises. Without any, wait forever."""

    async def run(call: Callable[[], Awaitable[None]]) -> None:
        await call()
        first.cancel()

    with trio.CancelScope() as first:
        await map_concurrently(run, calls)
        await trio.sleep_forever()
