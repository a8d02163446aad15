"""Serves an acceptor's change log to the members that catch up.

If the log does not cover all that a reader has missed, the reader gets a *listing* of all keys, and
then continues from where the log ended when the listing began. This happens if the log was trimmed,
if the store was upgraded from an earlier format, and in each new epoch: a log omits the versions
that all members of its epoch voted for, and new members did not vote for those.

A listing reads a snapshot of the store, so it ends however fast clients add keys.

On the wire, the exchange is as follows. Only members take part in it::

    ReadLog   [16, epoch, offset, after, checkpoint]
    LogPage   [15, entries, [epoch, offset, after], end, checkpoint, is_durable]

- A reader begins with the cursor ``[0, 0, null]``. Once it has learned the ``entries`` of a page
  (see :mod:`paxoskv.wire.changelog`), it continues with the cursor in that page.
- ``epoch`` and ``offset`` are a position in the log. If the acceptor lacks that position or is in
  another epoch, it starts a listing as soon as ``is_durable`` is true: it returns the end of its
  log, with ``after`` empty.
- ``after`` is null, or the key after which the listing continues. New log entries are sent first.
- A null ``checkpoint`` asks for a checkpoint of all changes so far. The reply has its number, which
  the reader repeats from then on. Once ``is_durable`` is true, the entries for those changes are
  before the offset ``end``. In a reply, null means that the acceptor runs in memory, without a log.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import trio

from paxoskv.limits import FEED_TIME, MAX_ACCEPTORS
from paxoskv.member.storage.keys import Keys
from paxoskv.paxos.messages import NO_TOP
from paxoskv.wire.changelog import encode_entries
from paxoskv.wire.messages import Cursor, LogPage, ReadLog

LISTED_KEYS: Final = 1024
"""The maximum number of keys in a page of a listing."""


class _Listing(NamedTuple):
    """The unread rest of a listing: the keys after ``after``. It is released at ``deadline``."""

    after: str
    tops: Iterator[tuple[str, int]]
    deadline: float


class LogServer:
    """Answers :class:`.ReadLog`.

    Args:
        keys: the keys of the acceptor, with their log.
    """

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._snapshots: dict[bytes, _Listing] = {}  # by reader, the least recently used first

    def read(self, request: ReadLog, reader: bytes, epoch: int) -> LogPage:
        """Return the next page for a reader, and request the checkpoint that it waits for.

        Args:
            reader: the id of the client.
            epoch: the number of the acceptor's epoch.
        """
        keys, log = self._keys, self._keys.log
        cursor, checkpoint = request
        if log is None:
            return LogPage(b"", cursor, cursor.offset, None, is_durable=False)
        if checkpoint is None or checkpoint > keys.next_checkpoint:  # a restart resets the count
            checkpoint = keys.next_checkpoint
        is_durable = keys.request_checkpoint(checkpoint)
        entries = log.read(cursor.offset) if cursor.epoch == epoch else None
        if entries is None:
            # Start a listing, but only after the checkpoint: a listing has only the stored keys,
            # and the log may omit the dirty keys of the previous epoch.
            cursor = Cursor(epoch, log.end, "") if is_durable else cursor
        elif entries:  # log entries go first, or the log might be trimmed again during the listing
            cursor = cursor._replace(offset=cursor.offset + len(entries))
        elif cursor.after is not None:
            entries, after = self._list(reader, cursor.after)
            cursor = cursor._replace(after=after)
        return LogPage(entries or b"", cursor, log.end, checkpoint, is_durable)

    def _list(self, reader: bytes, after: str) -> tuple[bytes, str | None]:
        """Return a page of a listing, and the key after which to continue (None at the end)."""
        snapshot = self._snapshots.pop(reader, None)
        if snapshot and snapshot.after == after:
            tops = snapshot.tops
        else:
            tops = self._keys.summaries.tops(after)
        page = [*islice(tops, LISTED_KEYS)]
        entries = encode_entries([(key, top) for key, top in page if top != NO_TOP])
        if len(page) < LISTED_KEYS:
            return entries, None
        last, _ = page[-1]
        if len(self._snapshots) >= MAX_ACCEPTORS:
            del self._snapshots[next(iter(self._snapshots))]
        self._snapshots[reader] = _Listing(last, tops, trio.current_time() + FEED_TIME)
        return entries, last

    def sweep(self) -> None:
        """Release the snapshots that are no longer read: each keeps old tables on disk."""
        for reader, snapshot in [*self._snapshots.items()]:
            if snapshot.deadline < trio.current_time():
                del self._snapshots[reader]

    def close(self) -> None:
        """Release all snapshots: they would keep the store open."""
        self._snapshots.clear()
