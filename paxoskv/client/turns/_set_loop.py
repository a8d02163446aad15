"""Recognizes a caller that sets one version of a key after another; see :mod:`._contest`."""

from __future__ import annotations

import math
from typing import Final

from paxoskv.limits import TURN_TIME
from paxoskv.paxos.messages import NO_TOP

_PAUSE_MARGIN: Final = 1.5
"""A caller's pause is normal up to so many times its previous one."""


class SetLoop:
    """What the recent sets of one contended key show about their caller. Times are in seconds.

    A set continues the *loop* if it is for a higher version than the previous one, and the caller
    has paused for at most a turn. No turn could be kept through a longer pause.

    Attributes:
        began: when the loop began.
        delay: by how much the slowest read since the last set has exceeded a round trip. That is
            no pause, because other writers have caused it, and a turn would keep them away.
        skips: whether the caller continues from ``VersionTaken.latest`` after a loss. False until
            it has shown that.
    """

    __slots__ = ("_ended", "_is_behind", "_pause", "_until", "_ver", "began", "delay", "skips")

    def __init__(self) -> None:
        self.began = -math.inf
        self.delay, self.skips = 0.0, False
        self._pause = 0.0  # between the latest set and the one before
        self._ended = -math.inf  # when the last set has ended
        self._ver = NO_TOP  # of that set
        self._is_behind = False  # whether the client knew a later version then
        self._until = -math.inf  # until when another set continues the loop

    def begin_set(self, now: float, ver: int) -> bool:
        """Record that a set begins, and return whether it continues the loop."""
        self._pause = now - self._ended
        if now > self._until + self.delay:
            self.began = now
            return False
        if ver > self._ver and self._is_behind:
            self.skips = ver > self._ver + 1
        return ver > self._ver

    def end_set(self, now: float, ver: int, latest: int, retry_time: float) -> None:
        """Record that a set has ended. For ``retry_time``, see :class:`.Pace`."""
        self._ver, self._is_behind, self.delay = ver, latest > ver, 0.0
        self._ended, self._until = now, now + max(retry_time, TURN_TIME)

    @property
    def work(self) -> float:
        """How long the caller may pause before its next set. Its turn must be that much longer."""
        return min(_PAUSE_MARGIN * self._pause, TURN_TIME)

    def hold(self, retry_time: float) -> float:
        """Return for how long a turn is kept after a loss, for the caller's next set."""
        return retry_time + self.work
