"""Progress reports for work that may take minutes."""

from __future__ import annotations

import logging
import time
from typing import Final

from paxoskv._base.progress import ProgressTimer

logger: Final = logging.getLogger("paxoskv.backup._progress")


class Progress:
    """Logs the start of a task, and then its progress at intervals.

    Args:
        what: the work, such as "reading the keys".
        total: the approximate number of entries; 0 if unknown.
        quiet: whether to log nothing unless the task takes a while.
    """

    def __init__(self, what: str, total: int = 0, *, quiet: bool = False) -> None:
        self._what = what
        self._total = total
        self._done = 0
        self._timer = ProgressTimer(time.monotonic)
        if not quiet:
            logger.info("%s", what)

    def advance(self, entries: int) -> None:
        """Count further entries as done."""
        self._done += entries
        if self._timer.should_report():
            total = f" of {max(self._total, self._done)}" if self._total else ""
            logger.info("%s: %d%s entries", self._what, self._done, total)
