"""When to report the progress of work that may take minutes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

REPORT_INTERVAL: Final = 2.0
"""The seconds between two progress reports, and before the first."""


class ProgressTimer:
    """Limits progress reports to one per ``REPORT_INTERVAL``. Short work is never reported.

    Args:
        clock: returns the time in seconds. Outside of trio, pass ``time.monotonic``.
    """

    def __init__(self, clock: Callable[[], float] = trio.current_time) -> None:
        self._clock = clock
        self._due = clock() + REPORT_INTERVAL

    def should_report(self) -> bool:
        """Return whether a report is due. If so, the next interval begins."""
        now = self._clock()
        if now < self._due:
            return False
        self._due = now + REPORT_INTERVAL
        return True
