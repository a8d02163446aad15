"""The clock of all timeouts in ``sync`` and ``aio``.

Libraries such as freezegun stop ``time.monotonic`` and ``time.perf_counter``, which is trio's
clock, in all threads. A call in a frozen test would then never time out.
"""

from __future__ import annotations

import trio

from paxoskv._system import monotonic as monotonic


class Clock(trio.abc.Clock):
    """Lets trio use :func:`monotonic`."""

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - monotonic()
