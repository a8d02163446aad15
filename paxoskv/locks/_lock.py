"""A lock: one holder at a time, first come, first served.

A lock is one key. Its value is the *line* of those who want the lock, by random ids, and the first
one has it. The line expires, as any value with a ttl. Who writes a line with itself in front makes
new lease bytes, and has the lock for as long as it may rely on them. All others copy the lease that
is there, so a dead holder delays nobody for longer than its ttl.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeAlias

import trio

from ..entry import Entry
from ..errors import Compacted, LockTimeout, PaxosKVError, Unavailable, VersionTaken
from ..identity import new_id
from ._held import FREE_PATIENCE, TRIES, Held, Lost, holding, is_reliable, too_short

if TYPE_CHECKING:
    from ..kv import KV

Line: TypeAlias = list[bytes]


class _Changed(Exception):  # noqa: N818 - no error of its own
    """The newest line is another one than a write was meant for."""


@asynccontextmanager
async def lock(kv: KV, name: str, ttl: float, wait: float) -> AsyncIterator[Held]:
    """Hold a lock for the time of a block; see :meth:`.KV.lock`."""
    place = _Place(kv, name, ttl, wait)
    entry = await place.wait()
    async with holding(f"the lock {name!r}", entry, place.renew, place.leave) as held:
        yield held


class _Place:
    """The place in the line of one who wants a lock. The arguments are those of :func:`lock`."""

    def __init__(self, kv: KV, name: str, ttl: float, wait: float) -> None:
        self._kv = kv
        self._name = name
        self._ttl = ttl
        self._wait = wait
        self._me = new_id()
        self._joined = False  # whether it may be in the line
        self._entry: Entry | None = None  # the latest that it has seen
        self._written: Entry | None = None  # the latest that it knows to have written

    async def wait(self) -> Entry:
        """Wait for the lock, and return the entry by which it is held.

        Raises:
            LockTimeout: the time is up.
            Unavailable: as for any call; or the ttl is too short.
        """
        try:
            return await self._get(trio.current_time() + self._wait)
        except BaseException:
            if self._joined:
                with trio.move_on_after(FREE_PATIENCE, shield=True), suppress(PaxosKVError):
                    await self.leave()
            raise

    async def _get(self, deadline: float) -> Entry:
        """Join, wait and take, as the newest line demands."""
        late = 0  # how many leases were over too soon
        while late < TRIES:
            entry, line = self._entry, self._line
            if entry is None or self._me not in line:
                await self._write(self._join, renew=False)
            elif line[0] != self._me:
                await self._watch(entry, deadline)
            elif entry is not self._written:
                # Even if this process made the lease: it has the ttl of the holder before.
                await self._write(self._take)
            elif is_reliable(entry):
                return entry
            else:
                late, self._written = late + 1, None
        raise too_short(f"the lock {self._name!r}", self._ttl)

    async def _watch(self, entry: Entry, deadline: float) -> None:
        """Wait until it is first in line, or no longer in it."""
        lines = self._kv.watch(self._name, entry.ver)
        with trio.move_on_at(deadline):
            while self._me in self._line[1:]:
                self._entry = await anext(lines)
            return
        raise LockTimeout(self._name, self._wait)

    @property
    def _line(self) -> Line:
        """The newest line that it has seen."""
        return [] if self._entry is None else _to_line(self._entry.val)

    async def renew(self) -> Entry:
        """Renew the lock.

        Raises:
            Lost: somebody else has it.
        """
        while True:
            await self._write(self._take)
            if self._entry is None or self._line[:1] != [self._me]:
                raise Lost
            if self._entry.until is not None:
                return self._entry

    async def leave(self) -> bool:
        """Free the lock, or give up the place. Return False if somebody else has done that."""
        written = False  # a write of unknown outcome may arrive during a later one
        while True:
            if self._entry is None or self._line != [self._me]:
                written |= await self._write(self._without, renew=False)
            else:
                try:
                    deleted = await self._kv.delete(self._name, self._entry.ver + 1)
                except VersionTaken as taken:
                    self._entry = taken.entry
                except Compacted as dropped:
                    self._entry = dropped.latest
                else:
                    return deleted is not None
            if self._me not in self._line:
                return written

    async def _write(self, function: Callable[[Any], Line], *, renew: bool = True) -> bool:
        """Write what a function makes of the newest line, unless it raises :exc:`_Changed`.

        Returns:
            Whether it was written, or may have been.
        """
        try:
            self._entry = await self._kv.update(self._name, function, ttl=self._ttl, renew=renew)
        except _Changed:
            written = False
        except Unavailable as error:
            if error.maybe is None:
                raise
            written = True
        else:
            self._written = self._entry
            return True
        self._entry = await self._kv.latest(self._name)
        return written

    # --- the next line, made from the newest one --------------------------------------------

    def _join(self, val: Any) -> Line:
        line = _to_line(val)
        if val is not None and line != val:
            raise TypeError(f"{self._name!r} is no lock: it holds something else")
        if self._me in line:
            raise _Changed
        if line and not self._wait:
            raise LockTimeout(self._name, self._wait)
        self._joined = True
        return [*line, self._me]

    def _take(self, val: Any) -> Line:
        line = _to_line(val)
        if line[:1] != [self._me]:
            raise _Changed
        return line

    def _without(self, val: Any) -> Line:
        line = _to_line(val)
        rest = [each for each in line if each != self._me]
        if not rest or rest == line:
            raise _Changed
        return rest


def _to_line(val: Any) -> Line:
    """Return the line that a value is. Any other value is like an empty line."""
    if isinstance(val, list) and all(isinstance(each, bytes) for each in val):
        return val
    return []
