"""Limits the rate of log messages that clients cause, so that no client can fill the disk."""

from __future__ import annotations

import logging
import math
from typing import Final

import trio

from .logs import BackgroundLogger

COMPLAINT_INTERVAL: Final = 1.0
"""The shortest time between two log lines about misbehaving clients. The next line reports how many
were suppressed."""


class ThrottledLog:
    """Logs at most one message per ``COMPLAINT_INTERVAL``, with a count of those suppressed."""

    def __init__(self, logger: logging.Logger | BackgroundLogger, level: int) -> None:
        self._logger = logger
        self._level = level
        self._last = -math.inf  # when the last message was logged
        self._skipped = 0  # messages suppressed since then

    def log(self, message: str, error: BaseException | None = None) -> None:
        """Log a message, with the traceback of the error if there is one."""
        now = trio.current_time()
        if now - self._last < COMPLAINT_INTERVAL:
            self._skipped += 1
            return
        skipped = f", and {self._skipped} more like it" if self._skipped else ""
        self._logger.log(self._level, "%s%s", message, skipped, exc_info=error)
        self._last, self._skipped = now, 0
