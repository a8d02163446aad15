"""For how long a client keeps its place or turn for a caller's next ``set``. No I/O.

A compare-and-set wins if nobody writes between its read and its ``set``. So after a lost ``set``,
the client keeps its place or turn for the caller's next one. It measures the *pause* between the
two, and :meth:`.Pace.hold` says what to keep for that pause.

Nothing is kept while a caller sleeps. But if it makes one ``get`` for each ``set``, that ``get``
can wait for the turn, and the pause begins only then. It does so once the caller has lost in that
way. The caller's first ``set`` does not count: one that tries once and then reads the winner must
not wait.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final
from weakref import WeakKeyDictionary

from paxoskv.limits import MAX_RETRYING_CALLERS, RETRY_MEMORY
from paxoskv.paxos.messages import NO_TOP

from .state import Pace

_MAX_READS: Final = 4
"""So many gets between two sets are no part of the pause. Further ones may be a way to wait."""


@dataclass(slots=True)
class Loop:
    """The sets of one key by one caller. Times are in seconds.

    Attributes:
        hold: for how long to keep the place or turn after a lost set.
        hold_after_get: the same after a ``get`` that has waited for the turn; 0: none waits.
        set_at, got_at: when the last set and the last ``get`` have ended.
        gets, reading: how many gets have begun since that set, and how long they have taken.
        following: the version after the result of the last of them.
        gets_wait: whether the caller has lost a version from its only ``get``, and goes on so.
        skips: whether the caller continues from the latest version; None: it has not shown that.
        ver: the version of the last set.
        is_behind: whether that set has lost, and the client knew a later version then.
    """

    hold: float = 0.0
    hold_after_get: float = 0.0
    set_at: float = -math.inf
    got_at: float = -math.inf
    gets: int = 0
    reading: float = 0.0
    following: int | None = None
    gets_wait: bool = False
    skips: bool | None = None
    ver: int = NO_TOP
    is_behind: bool = False

    def begin_get(self) -> bool:
        """Record that a ``get`` begins, and return whether it waits for the turn."""
        self.gets += 1
        return self.gets == 1 and self.gets_wait and self.hold_after_get > 0

    def end_get(self, began: float, now: float, following: int) -> None:
        """Record that a ``get`` has returned the version before ``following``."""
        if self.gets <= _MAX_READS:
            self.reading += now - began
        self.got_at, self.following = now, following

    def begin_set(self, now: float, ver: int, pace: Pace) -> None:
        """Measure the pause before a set."""
        self.hold = pace.hold(now - self.set_at, self.reading)
        self.hold_after_get = pace.hold(now - self.got_at)
        if self.is_behind:
            self.skips = ver > self.ver + 1

    def end_set(self, now: float, ver: int, latest: int, *, has_won: bool) -> None:
        """Record how a set has ended. ``latest`` is the latest version that the client knows."""
        alternates = self.gets == 1 and ver == self.following
        self.gets_wait = alternates and (self.gets_wait or not has_won)
        self.ver, self.is_behind = ver, not has_won and latest > ver
        self.set_at, self.gets, self.reading, self.following = now, 0, 0.0, None


class Loops:
    """The loops on one key. A caller is a task or a thread, and can be weakly referenced.

    A program may make each call or attempt in a new task. So all callers that have not set the key
    yet count as one, until a caller shows with a second set that it has a loop of its own.

    Attributes:
        until: when the record is forgotten, unless the key is set again.
        has_rivals: whether the last ``set`` has lost, or others have written since the one before.
    """

    __slots__ = ("_known", "_newcomers", "has_rivals", "until")

    def __init__(self, now: float) -> None:
        self.until, self.has_rivals = now + RETRY_MEMORY, True
        self._known: WeakKeyDictionary[object, Loop] = WeakKeyDictionary()
        self._newcomers = Loop()

    def of(self, caller: object) -> Loop:
        """Return the loop that a caller continues."""
        return self._known.get(caller, self._newcomers)

    def end_set(self, caller: object, now: float, ver: int, latest: int, *, has_won: bool) -> None:
        """Do :meth:`Loop.end_set` for a caller."""
        loop = self.of(caller)
        self.until, self.has_rivals = now + RETRY_MEMORY, not has_won or ver != loop.ver + 1
        loop.end_set(now, ver, latest, has_won=has_won)
        if loop is not self._newcomers:
            self._newcomers = Loop()
        elif len(self._known) < MAX_RETRYING_CALLERS:
            self._known[caller] = replace(loop, gets_wait=False)  # this was its first set
