"""What the logs of slow keys share, in clients and in members.

A slow call is logged at the end of its current wait. In 30 s, each log names a key once for each
cause, and at most ten keys.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final

from .gateway_keys import RESERVED

SLOW: Final = 0.25
"""A wait of so many seconds is worth logging."""

INTERVAL: Final = 30.0
MAX_KEYS: Final = 10
"""In so many seconds, so many keys are logged for each cause, and each of them once."""

MAX_KEY_CHARACTERS: Final = 100


class KeyQuota:
    """Limits a log's rate. It remembers only what was logged, so its memory is limited too."""

    def __init__(self) -> None:
        self._until = -math.inf
        self._logged: defaultdict[str, set[str]] = defaultdict(set)

    def admits(self, key: str, now: float, cause: str = "") -> bool:
        """Return whether a key may be logged at this time in seconds, and count it if so."""
        if now >= self._until:
            self._until = now + INTERVAL
            self._logged.clear()
        keys = self._logged[cause]
        if is_admitted := key not in keys and len(keys) < MAX_KEYS:
            keys.add(key)
        return is_admitted


def loggable(key: str) -> str:
    """Escape and shorten a key. Those of the gateway are hidden: they derive from its secrets."""
    before, reserved, _ = key.partition(RESERVED)
    text, half = repr(f"{before}{reserved}..." if reserved else key), MAX_KEY_CHARACTERS // 2
    return text if len(text) <= MAX_KEY_CHARACTERS else f"{text[:half]}...{text[-half:]}"
