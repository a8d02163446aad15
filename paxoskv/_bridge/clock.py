"""The clock of all timeouts in ``sync`` and ``aio``.

Libraries such as freezegun stop ``time.monotonic`` and ``time.perf_counter``, which is trio's
clock, in all threads. A call in a frozen test would then never time out.
"""

from __future__ import annotations

import time

import trio


def monotonic() -> float:
    """Return the time in seconds, on a monotonic clock that such libraries leave running."""
    return time.clock_gettime(time.CLOCK_MONOTONIC)


class Clock(trio.abc.Clock):
    """Lets trio use :func:`monotonic`."""

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - monotonic()
