"""An estimate of how long a quorum takes to respond. The client's timers follow it."""

from __future__ import annotations

from typing import Final

_FIRST: Final = 0.001
"""The assumed latency of a quorum before the first measurement, in seconds."""

_MAX_FIRST_AVERAGE: Final = 0.1
"""A first latency above this is no sign of a slow disk: the round may have waited for an outage."""


class RoundTrip:
    """The latency of a quorum in some kind of round. All times are in seconds.

    Args:
        is_rare: whether such rounds may be few. The average then begins at the first latency,
            because it would take dozens of rounds to get there.

    Attributes:
        estimate: the moving average, or the lower of the last two latencies if that is higher.
        latest: the last latency; 0 before the first.
    """

    __slots__ = ("_average", "_is_rare", "estimate", "latest")

    def __init__(self, *, is_rare: bool = False) -> None:
        self._is_rare = is_rare
        self.estimate = self._average = _FIRST
        self.latest = 0.0

    def add(self, latency: float) -> float:
        """Record the latency of a round, and return the new estimate."""
        if self._is_rare and not self.latest:
            self._average = min(max(latency, _FIRST), _MAX_FIRST_AVERAGE)
        self._average += (min(latency, 8 * self._average) - self._average) / 8  # damp outliers
        # The average needs many rounds to rise, but a distant client depends on it from its first
        # calls. So two slow rounds in a row count at once, and so does the very first round.
        self.estimate = max(self._average, min(latency, self.latest or latency))
        self.latest = latency
        return self.estimate

    def limit(self, excess: float) -> None:
        """Keep the estimate at most ``excess`` above the average, until the next round."""
        self.estimate = min(self.estimate, self._average + excess)
