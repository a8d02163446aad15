"""The change log: the keys for which some member may not know the latest chosen version.

A member that was away must find the keys that it has missed, and comparing all keys takes too long.
So each member logs the keys that another member may lack, each with its top. Each member reads all
logs, its own included, and stores a cursor for each. No rule of Paxos depends on the log: it only
tells catch-up where to look. A checkpoint appends the entries in the same batch as the keys, so a
crash never separates them.

A version is chosen in one of two ways, and each leaves the entries that catch-up needs:

- On the slow path, by a majority. Each voter logs the key, and any quorum includes a voter.
- On the fast path. If every member has voted, only a member that has not learned the outcome logs
  the key, so a healthy cluster logs almost nothing. With up to three members, the fast path always
  needs every vote. With more members, every voter logs the key, unless the client reports before
  the key's checkpoint that all have voted (:class:`.Unanimous`).

Promises are not logged. Catch-up itself causes promises when it settles a vote, so it would keep
finding new entries, and never end.

The newest 64 MiB are kept, which is three million entries if keys have 16 bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import cbor2

from paxoskv.errors import StoreDamaged
from paxoskv.limits import KIB, MAX_EPOCH, MIB
from paxoskv.paxos.keyspace import Key
from paxoskv.paxos.messages import NO_TOP, AcceptorId
from paxoskv.wire.changelog import encode_entries
from paxoskv.wire.messages import Cursor

from .rows import Rows

MAX_LOG_BYTES: Final = 64 * MIB
"""The size of a change log. Older entries are trimmed; each takes the key and about 4 bytes."""

LOG_PAGE_BYTES: Final = 16 * KIB
"""A page of a change log ends with the block that reaches this size."""

MAX_RECENT_BYTES: Final = 12 * MIB
"""Roughly the memory for each of the two generations of recently logged keys."""

_RECENT_ENTRY_BYTES: Final = 96  # in memory, besides the characters of the key
_BLOCK_ENTRIES: Final = 256
_BLOCK: Final = b"c"  # followed by the offset of the block
_BOUNDS: Final = b"log"
_CURSORS: Final = b"log cursors"

NEW_LOG: Final = (_BOUNDS, cbor2.dumps([0, 0]))
"""The bounds of a new store's log. That log is empty and yet complete, because all members of a new
cluster begin with the same keys."""

NOWHERE: Final = Cursor(MAX_EPOCH, 0, None)
"""A cursor that is valid in no log, so that its reader gets a listing of all keys."""

_TRIMMED: Final = 1, 1
"""The bounds in a store of an earlier format, whose changes so far were not logged. Readers begin
at offset 0, which this log lacks, so they get a listing of all keys."""


class ChangeLog:
    """The change log of an acceptor, and its cursors in the logs of all members.

    A position in the log is an *offset*: the number of bytes that were ever logged before it.

    Args:
        rows: the store.

    Attributes:
        end: the offset up to which the log is durable. Nothing beyond it is served: after a crash,
            the same offsets would have other entries.
        is_unanimous: whether the fast path takes the vote of every member.
        slow_votes: the keys with a vote on the slow path since they were last checkpointed.
        cursors: how far this acceptor has read the log of each member.

    Raises:
        StoreDamaged, StoreError: the store cannot be read. All methods may raise these.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self.is_unanimous = False
        self.slow_votes: set[str] = set()
        self._recent: dict[str, int] = {}  # the latest versions of keys when they were logged
        self._older: dict[str, int] = {}
        self._recent_bytes = 0
        bounds, cursors = rows.get([_BOUNDS, _CURSORS])
        start, end = _TRIMMED if bounds is None else cbor2.loads(bounds)
        self._start: int = start
        self._next: int = end  # the offset of the next block
        self.end = self._next
        stored = {} if cursors is None else cbor2.loads(cursors)
        self.cursors: dict[AcceptorId, Cursor] = {id_: Cursor(*at) for id_, at in stored.items()}

    def write(
        self,
        rows: list[tuple[bytes, bytes | None]],
        keys: list[tuple[str, Key, int]],
        unanimous: Mapping[str, int],
    ) -> None:
        """Write the rows of some keys and their log entries in one batch, and trim the log.

        Args:
            rows: the rows of the keys.
            keys: for each key, its name, its state, and its top at the previous checkpoint.
            unanimous: for some keys, a version for which every member is reported to have voted.
        """
        slow_votes, always = self.slow_votes, self.is_unanimous
        logged = [
            (name, key)
            for name, key, stored_top in keys
            if name in slow_votes
            or (
                key.top > stored_top
                and not (key.top in key.chosen and (always or unanimous.get(name) == key.top))
            )
        ]
        entries = [(name, key.top) for name, key in logged]
        start, end = self._start, self._next
        while end - start > MAX_LOG_BYTES:
            rows.append((_block_name(start), None))
            start += len(self._block(start))
        for first in range(0, len(entries), _BLOCK_ENTRIES):
            block = encode_entries(entries[first : first + _BLOCK_ENTRIES])
            rows.append((_block_name(end), block))
            end += len(block)
        self._rows.write([*rows, (_BOUNDS, cbor2.dumps([start, end]))])
        self._start, self._next = start, end
        latest = {name: key.latest for name, key in logged}
        slow_votes.difference_update(latest)
        self._remember(latest)

    def trim(self, offset: int) -> None:
        """Drop the entries before a durable offset. A reader that lacks them gets a listing."""
        if offset > self._start:
            blocks = self._rows.rows(_block_name(self._start), _block_name(offset))
            bounds = _BOUNDS, cbor2.dumps([offset, self._next])
            self._rows.write([*((name, None) for name, _ in blocks), bounds])
            self._start = offset

    def _remember(self, latest: dict[str, int]) -> None:
        if self._recent_bytes > MAX_RECENT_BYTES:
            self._older, self._recent, self._recent_bytes = self._recent, {}, 0
        self._recent |= latest
        self._recent_bytes += _RECENT_ENTRY_BYTES * len(latest) + sum(map(len, latest))

    def without_recent(self, tops: Mapping[str, int]) -> dict[str, int]:
        """Return the entries, except versions that this acceptor has recently logged as chosen.

        The members log the same writes at about the same time, so this avoids most reads of rows.
        """
        recent, older = self._recent, self._older
        return {
            name: top
            for name, top in tops.items()
            if recent.get(name, NO_TOP) < top and older.get(name, NO_TOP) < top
        }

    @property
    def written(self) -> int:
        """The offset up to which the log is written, though perhaps not durable."""
        return self._next

    def mark_durable(self, end: int) -> None:
        """Record that the entries before an offset are durable, so that they may be served."""
        self.end = end

    def read(self, offset: int) -> bytes | None:
        """Return the next page of entries, or None if the log does not have this offset."""
        if offset == self.end:
            return b""
        if not self._start <= offset < self.end:
            return None
        (page,) = self._rows.get([_block_name(offset)])
        while page is not None and len(page) < LOG_PAGE_BYTES and offset + len(page) < self.end:
            page += self._block(offset + len(page))
        return page

    def write_cursors(self, cursors: dict[AcceptorId, Cursor]) -> None:
        """Replace the cursors. They are durable after the next checkpoint, or perhaps earlier."""
        self._rows.write([(_CURSORS, cbor2.dumps(cursors))])
        self.cursors = cursors

    def _block(self, offset: int) -> bytes:
        (block,) = self._rows.get([_block_name(offset)])
        if not block:
            raise StoreDamaged(f"the store is damaged: its change log lacks offset {offset}")
        return block


def _block_name(offset: int) -> bytes:
    return _BLOCK + offset.to_bytes(8, "big")
