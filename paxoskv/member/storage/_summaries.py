"""The keys that are on disk, as checkpoints have written them: each has one summary row."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from operator import itemgetter
from typing import Final, TypeAlias

import cbor2

from paxoskv.paxos.keyspace import Summary

from ._stored import damaged, summary_of
from .records import COUNT, DEAD, MIGRATED, summary_name
from .rows import Row, Rows

_BEYOND: Final = b"\xff"  # sorts above every byte of UTF-8

SummaryRow: TypeAlias = tuple[bytes, bool]
"""The content of a key's summary row, and whether that row is among those of the dead keys."""


class Summaries:
    """The summary rows of a store, and what is known about them as a whole.

    Args:
        rows: the store, or None for an acceptor in memory, which has no summaries.

    Attributes:
        count: how many of the keys have more than promises.
        has_dead: whether any of them may be dead. If not, a new key needs one lookup, not two.
        migrated: the key after which :func:`.migrate` resumes, or None if it has finished.

    Raises:
        StoreDamaged, StoreError: the store cannot be read. All methods may raise these.
    """

    def __init__(self, rows: Rows | None) -> None:
        self._rows = rows
        self.count = 0
        self.has_dead = False
        self.migrated: str | None = None
        if rows is None:
            return
        count, migrated = rows.get([COUNT, MIGRATED])
        if count is None:
            raise damaged(COUNT)
        self.count = cbor2.loads(count)
        self.has_dead = any(rows.rows(DEAD, DEAD + _BEYOND))
        if self.count:
            self.migrated = "" if migrated is None else migrated.decode() or None

    def after(self, prefix: str, after: str, *, dead: bool) -> Iterator[tuple[str, SummaryRow]]:
        """Yield in order the live or the dead keys with ``prefix`` that sort after ``after``."""
        for name, data in self.rows(prefix, after, dead=dead):
            yield name[1:].decode(), (data, dead)

    def between(self, start: str, end: str, *, dead: bool) -> Iterator[tuple[str, SummaryRow]]:
        """Yield in order the live or the dead keys from ``start`` on and below ``end``."""
        first, last = summary_name(start, dead=dead), summary_name(end, dead=dead)
        for name, data in () if self._rows is None else self._rows.rows(first, last):
            yield name[1:].decode(), (data, dead)

    def rows(self, prefix: str, after: str, *, dead: bool) -> Iterator[Row]:
        """Iterate over the rows of the keys that :meth:`after` yields."""
        first = summary_name(prefix, dead=dead)
        start, end = max(first, summary_name(after, dead=dead) + b"\0"), first + _BEYOND
        return self._rows.rows(start, end) if self._rows is not None and start < end else iter(())

    def decoded(self, after: str, *, dead: bool) -> Iterator[tuple[str, Summary]]:
        """Yield in order the live or the dead keys after ``after``, with their summaries."""
        for row, data in self.rows("", after, dead=dead):
            name = row[1:].decode()
            yield name, summary_of(name, data, dead=dead)

    def tops(self, after: str) -> Iterator[tuple[str, int]]:
        """Iterate in order over a snapshot of all keys after ``after``, with their tops."""
        stored = [self.decoded(after, dead=dead) for dead in (False, True)]
        for name, (top, _, _, _) in merge(*stored, key=itemgetter(0)):
            yield name, top
