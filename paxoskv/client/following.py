"""Following all keys with a prefix: first their latest versions, then each newer one.

Each acceptor has a *feed* of the keys that have changed: see :class:`~.messages.Follow`. Whatever
is chosen comes into the feeds of a quorum. So who reads all keys once, and from before that on
follows the feeds of a quorum without a gap, misses nothing. If a feed has a gap, because its
acceptor was started anew, or the client was away for long, and the others are too few, all keys are
read again. New changes do not have to wait for that.

Only keys that have a value are remembered, and pages leave out deleted keys. That takes two kinds
of look-ups:

- A feed tells a value of a key that is not remembered. Its acceptor may lag behind a deletion.
- A page lacks a key that is remembered. The caller needs its tombstone.

Nothing further is taken from feeds or pages until these look-ups are done. Otherwise a tombstone
could come and be forgotten, and then a look-up from before it would revive the key.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import partial
from itertools import islice
from typing import Final, TypeAlias

import trio

from ..errors import PaxosKVError, ProtocolError
from ..limits import MAX_PAGE_KEYS
from ..paxos.messages import NO_TOP, AcceptorId
from ..paxos.operation import Latest
from ..tasks import map_concurrently
from ._waits import FeedWait
from .client import Client

_MOMENT: Final = 0.005  # for so many seconds it waits for changes before it reads on

_Found: TypeAlias = Latest | ProtocolError


class Following:
    """Finds what is new among the keys with a prefix, for one caller at a time.

    If a call is cancelled or fails, nothing is lost. Between two calls, this costs nothing, once
    the look-ups that a cancelled call has begun are done.

    Args:
        client: asks the acceptors.
        prefix: what the keys begin with.
    """

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        self._what = f"watch_prefix {prefix!r}"
        self._live: dict[str, int] = {}  # the version of each value that the caller knows
        self._forgotten = 0  # how many keys have left that dict since it was made
        self._after: str | None = None  # the key after which to read on; None: all are read
        self._expected: list[str] = []  # live keys that pages have yet to list, in reverse order
        self._feeds_first = False  # whether to ask for changes before the next page of keys
        self._feeds = FeedWait(client.cluster, prefix)
        self._complete: set[AcceptorId] = set()  # whose feeds have no gap since all keys were read
        # What the feeds or a page have told, in order, and which of these keys need a look-up.
        self._pending: OrderedDict[str, _Found | None] = OrderedDict()
        self._unsure: OrderedDict[str, None] = OrderedDict()
        self._looked_up: trio.Event | None = None  # while look-ups run
        self._failure: Exception | None = None  # of one of the last look-ups

    async def news(self) -> list[tuple[str, _Found]]:
        """Wait for newer versions, and return some of them, or the error if one cannot be found.

        A tombstone is news only if the key had a value before, as far as the caller knows.
        """
        while not (news := self._take_pending()):
            if self._unsure:
                await self._wait_for_look_ups()
            elif self._after is None:
                await self._follow()
            elif self._feeds_first:
                with trio.move_on_after(_MOMENT):
                    await self._follow()
                self._feeds_first = False
            else:
                await self._read_page(self._after)
                self._feeds_first = True
        return news

    def _take_pending(self) -> list[tuple[str, _Found]]:
        """Return what is new among the pending keys before the first that needs a look-up."""
        news = []
        while self._pending and next(iter(self._pending)) not in self._unsure:
            key, latest = self._pending.popitem(last=False)
            if latest is not None and self._is_new(key, latest):
                news.append((key, latest))
        return news

    def _is_new(self, key: str, latest: _Found) -> bool:
        """Return whether this is news, and take note of it."""
        if isinstance(latest, ProtocolError):
            return True
        if latest.ver <= self._live.get(key, NO_TOP):
            return False
        if latest.proposal.value is not None:
            self._live[key] = latest.ver
            return True
        if self._live.pop(key, None) is None:
            return False
        self._forgotten += 1
        if self._forgotten > len(self._live):  # a dict does not shrink by itself
            self._live, self._forgotten = dict(self._live.items()), 0
        return True

    def _add_pending(self, key: str, latest: Latest) -> None:
        """Take note of a chosen version, unless a later one is pending."""
        before = self._pending.get(key)
        if not isinstance(before, Latest) or before.ver < latest.ver:
            self._pending[key] = latest

    def _needs_look_up(self, key: str) -> bool:
        """Return whether what the feeds have told of a key may be older than its deletion."""
        told = self._pending[key]
        has_value = isinstance(told, Latest) and told.proposal.value is not None
        return has_value and key not in self._live

    async def _follow(self) -> None:
        """Wait until feeds tell of changes, or until all keys must be read."""
        self._pending, self._unsure = OrderedDict(), OrderedDict()  # empty, but perhaps large
        changes = await self._client.watching.changes(self._feeds)
        for acceptor, (_, _, items) in changes.items():
            if items is None:
                self._complete.discard(acceptor)
            for key, ver, proposal in items or ():
                self._add_pending(key, Latest(ver, proposal))
        self._unsure = OrderedDict.fromkeys(filter(self._needs_look_up, self._pending))
        cluster, offsets = self._client.cluster, self._feeds.offsets
        for former in offsets.keys() - cluster.links:
            del offsets[former]
            self._complete.discard(former)
        if cluster.quorums.reached(offsets) and not cluster.quorums.reached(self._complete):
            self._complete = {*offsets}
            self._after = ""
            self._expected = sorted(self._live, reverse=True)

    async def _read_page(self, after: str) -> None:
        """Read the next page of keys, and note which live keys it lacks."""
        read = partial(self._client.page, self._prefix, after, live=True)
        page, self._after = await self._client.watching.read(self._what, self._feeds.key, read)
        self._unsure = OrderedDict.fromkeys(self._missing_from(page, self._after))
        self._pending = OrderedDict((key, page.get(key)) for key in sorted({*page, *self._unsure}))

    def _missing_from(self, page: dict[str, _Found], end: str | None) -> list[str]:
        """Return the live keys up to the end of a page that it does not list."""
        missing = []
        while self._expected and (end is None or self._expected[-1] <= end):
            key = self._expected.pop()
            if key in self._live and key not in page:
                missing.append(key)
        return missing

    # --- look-ups --------------------------------------------------------------------------

    async def _wait_for_look_ups(self) -> None:
        """Wait until some keys are looked up.

        Another task does that, or a caller whose waits are shorter than a round trip would starve.
        """
        if self._looked_up is None:
            self._client.watching.start(self._look_up_some)
            self._looked_up, self._failure = trio.Event(), None
        await self._looked_up.wait()
        if self._failure is not None:
            raise self._failure

    @trio.lowlevel.enable_ki_protection
    async def _look_up_some(self) -> None:
        assert self._looked_up is not None
        try:
            await map_concurrently(self._look_up, [*islice(self._unsure, MAX_PAGE_KEYS)])
        except (PaxosKVError, trio.ClosedResourceError) as error:
            self._failure = error
        finally:
            self._looked_up.set()
            self._looked_up = None

    @trio.lowlevel.enable_ki_protection
    async def _look_up(self, key: str) -> None:
        find = partial(self._client.find, key, name="watch_prefix")
        try:
            latest = await self._client.watching.read(self._what, key, find)
        except ProtocolError as error:
            self._pending[key] = error
        else:
            if latest is not None:
                self._add_pending(key, latest)
        del self._unsure[key]
