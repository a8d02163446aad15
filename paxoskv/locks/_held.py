"""What a block may rely on while it runs, and for how long."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from .. import leases
from ..entry import Entry
from ..errors import LeaseLost, PaxosKVError, Unavailable
from ..tasks import background_nursery

RENEWED: Final = 1 / 3
"""After this part of its ttl, a value is renewed."""

FREE_PATIENCE: Final = 2.0
"""How many seconds a block may take to free what it held. After that, it frees itself in time."""

TRIES: Final = 5
"""How many leases may be over before they are known to be written, until a block gives up."""

_SLICE: Final = 1.0  # for so many seconds it sleeps at most: a suspended machine stops trio's clock

_AGAIN: Final = 0.05  # pause after a renewal that failed


class Lost(Exception):  # noqa: N818 - no error of its own
    """Somebody else has what was held."""


def is_reliable(entry: Entry) -> bool:
    """Return whether this process may rely on an entry now."""
    return entry.until is not None and leases.now() < entry.until


def too_short(what: str, ttl: float) -> Unavailable:
    """Return the error of a block that cannot begin within ``TRIES``."""
    return Unavailable(f"cannot hold {what}: a write takes too long for a ttl of {ttl:g} s")


class Held:
    """What a block holds.

    Attributes:
        token: the version of the key with which it began. It is higher than that of any holder
            before. Send it with all that you write elsewhere, and let the receiver refuse lower
            ones than it has seen: so it refuses holders that do not know yet that they are none.
    """

    def __init__(self, what: str, entry: Entry) -> None:
        self.token = entry.ver
        self._what = what
        self._scope = trio.CancelScope()
        self._renewing = trio.Lock()
        self._rely(entry)

    def __repr__(self) -> str:
        return f"<{self}, token {self.token}{', lost' if self.lost else ''}>"

    def __str__(self) -> str:
        return self._what

    @property
    def until(self) -> float:
        """Until when the block can rely on it without a renewal, on the clock of ``leases.now``."""
        return self._until

    @property
    def lost(self) -> bool:
        """Whether the block can no longer rely on what it holds, or has ended."""
        return leases.now() >= self._until

    def _rely(self, entry: Entry) -> None:
        """Rely on an entry that this process has written."""
        assert entry.until is not None
        assert entry.ttl is not None
        self._until = entry.until
        self._renew_at = entry.until - (leases.RELIABLE - RENEWED) * entry.ttl
        self._watch_clock()

    def _watch_clock(self) -> None:
        self._scope.deadline = trio.current_time() + self._until - leases.now()

    async def _watch_always(self) -> None:
        """Cancel the block soon after a suspend, also while a renewal waits for its answer."""
        while True:
            await trio.sleep(_SLICE)
            self._watch_clock()

    async def _renew_always(self, renew: Callable[[], Awaitable[Entry]]) -> None:
        """Renew it in time, again and again until it is lost."""
        while not self.lost:
            left = self._renew_at - leases.now()
            if left > 0:
                await trio.sleep(min(left, _SLICE))
                continue
            async with self._renewing:
                await self._renew_once(renew)
        self._scope.cancel()

    async def _renew_once(self, renew: Callable[[], Awaitable[Entry]]) -> None:
        if self.lost:
            return
        try:
            entry = await renew()
        except Lost:
            self._until = -math.inf
        except PaxosKVError:  # it tries again as long as there is time
            await trio.sleep(_AGAIN)
        else:
            if not self.lost:  # what was lost once stays lost
                self._rely(entry)

    async def _end(self, free: Callable[[], Awaitable[bool]]) -> bool:
        """Free what is held, unless it is lost. Return whether it was lost before the call."""
        lost = self.lost or self._scope.cancelled_caught
        until, self._until = self._until, -math.inf
        if not lost:
            # A renewal that is under way ends first, so that it is known what there is to free.
            with trio.move_on_after(FREE_PATIENCE, shield=True), suppress(PaxosKVError):
                async with self._renewing:
                    # If it has expired while it was being freed, the block has lost nothing.
                    lost = not await free() and leases.now() < until
        return lost


@asynccontextmanager
async def holding(
    what: str,
    entry: Entry,
    renew: Callable[[], Awaitable[Entry]],
    free: Callable[[], Awaitable[bool]],
) -> AsyncIterator[Held]:
    """Hold something for the time of a block.

    Args:
        what: what error messages call it.
        entry: the entry that the block relies on at first.
        renew: returns a newer entry to rely on, or raises :exc:`Lost`.
        free: frees what was held, or returns False if somebody else has done so.

    Raises:
        LeaseLost: it was lost before the end of the block. If that was known in time, the block was
            cancelled. An error of the block itself is raised instead.
    """
    held = Held(what, entry)
    try:
        async with background_nursery() as nursery:
            nursery.start_soon(held._renew_always, renew)
            nursery.start_soon(held._watch_always)
            try:
                with held._scope:
                    yield held
            finally:
                lost = await held._end(free)
    finally:
        await held._end(free)  # if it was cancelled before the block began
    if lost:
        raise LeaseLost(what)
