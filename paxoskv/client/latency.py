"""How long a quorum takes to respond, and the timers that follow from that. This does no I/O."""

from __future__ import annotations

from typing import Final

from paxoskv.limits import LATE, LATE_ROUND_TRIPS

MAX_BACKOFF: Final = 1.0
"""The longest backoff between two steps of an operation, regardless of the round-trip time."""

_FIRST: Final = 0.001
"""The assumed latency of a quorum before the first measurement, in seconds."""

_MAX_FIRST_AVERAGE: Final = 0.1
"""A first latency above this is no sign of a slow disk: the round may have waited for an outage."""


class Latency:
    """One client's estimate. All times are in seconds.

    Attributes:
        round_trip: how long a quorum takes to respond.
        write_round_trip: the same for a write. A look-up waits for no disk, so many of them lower
            ``round_trip``. They never lower this one below the average of the writes.
    """

    def __init__(self) -> None:
        self._all_rounds, self._write_rounds = _RoundTrip(), _RoundTrip(is_rare=True)
        self.round_trip = self.write_round_trip = _FIRST

    def on_quorum(self, latency: float, *, is_write: bool) -> None:
        """Record how long a round has waited for its quorum."""
        self.round_trip = self._all_rounds.add(latency)
        if is_write:
            self._write_rounds.add(latency)
        else:  # a stall must not lengthen the timers until the next write, which may never come
            self._write_rounds.limit(self.round_trip)
        self.write_round_trip = max(self.round_trip, self._write_rounds.estimate)

    def on_distance(self, distance: float) -> None:
        """Raise the estimates to the distance of the nearest quorum, until a round is measured.

        A client that keeps losing measures no round, nor does one that waits for its turn while a
        near member fails. It would count all members as slow, and ask for too short a turn.
        """
        self.round_trip = max(self._all_rounds.estimate, distance)
        self.write_round_trip = max(self.round_trip, self._write_rounds.estimate)

    def expected(self, *, writes: bool) -> float:
        """Return the estimate for a write, or for a read."""
        return self.write_round_trip if writes else self.round_trip

    def recent(self, *, writes: bool) -> float:
        """Return that, or the last latency if it was longer. This can explain a timeout."""
        return max(self.expected(writes=writes), self._all_rounds.latest)

    def grace_period(self, *, writes: bool = False) -> float:
        """Return how long after a quorum an acceptor may respond without being slow.

        Args:
            writes: whether the response may wait for an fsync, its own or that of an earlier frame.
        """
        return LATE + LATE_ROUND_TRIPS * (self.write_round_trip if writes else self.round_trip)

    def backoff(self, round_trips: float, timeout: float, *, writes: bool) -> float:
        """Return a pause of so many round trips, for a call with this timeout."""
        # An outdated estimate must leave time for the two phases, which correct it.
        return min(round_trips * min(self.expected(writes=writes), timeout / 4), MAX_BACKOFF)


class _RoundTrip:
    """The latency of a quorum in some kind of round.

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
