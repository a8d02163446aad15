"""What each client asks of an acceptor, so that an operator can find the one that fills the disk.

Clients are told apart by :attr:`.Stream.peer_name`. Every name is a time series in Prometheus, so
only ``MAX_NAMES`` have totals of their own. But a runaway writer may well be the thousandth name
that a member sees. Therefore recent writes are tracked apart from the totals, and a large writer
takes the place of a name that has written less of late.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import Final

import trio

from paxoskv.limits import MIB

MAX_NAMES: Final = 256
"""How many names have totals of their own."""

OTHER: Final = "other"
"""The name under which all further clients are counted."""

WINDOW: Final = 300.0
"""Seconds. A write is *recent* during its own window of this length, and during the next."""

_LARGE_WRITER_BYTES: Final = MIB
"""Whenever a client in ``OTHER`` has written this much more in a window, it may get own totals."""

_MAX_NAME_LENGTH: Final = 128  # characters


def label_for(name: str) -> str:
    """Return the name under which a client is counted. It is short, and never ``OTHER``."""
    return f"CN={name}" if name == OTHER else name[:_MAX_NAME_LENGTH]


@dataclass(slots=True)
class Totals:
    """How many requests a client has sent, and how many bytes it has added to the journal."""

    requests: int = 0
    written: int = 0


class Usage:
    """The requests and writes of an acceptor's clients.

    Attributes:
        totals: for ``OTHER``, and for at most ``MAX_NAMES`` names.
    """

    def __init__(self) -> None:
        self.totals = {OTHER: Totals()}
        self._current: Counter[str] = Counter()  # the bytes written in this window
        self._previous: Counter[str] = Counter()
        self._window_end = -math.inf

    def add(self, name: str, requests: int, written: int) -> None:
        """Count a frame. The name must come from :func:`label_for`."""
        if written:
            self._add_recent(name, written)
        totals = self.totals.get(name)
        if totals is None:
            has_room = len(self.totals) <= MAX_NAMES
            totals = self.totals.setdefault(name, Totals()) if has_room else self.totals[OTHER]
        totals.requests += requests
        totals.written += written

    def largest_writers(self, count: int = 3) -> list[tuple[str, int]]:
        """Return the names that have recently written most, with their bytes, the largest first.

        A name may contain any character, so a log line must show it with ``repr``.
        """
        self._advance()
        return (self._previous + self._current).most_common(count)

    def _add_recent(self, name: str, written: int) -> None:
        self._advance()
        recent = self._current[name] = self._current[name] + written
        if name not in self.totals and recent % _LARGE_WRITER_BYTES < written:
            self._make_room_for(name)
        if len(self._current) > 2 * MAX_NAMES:
            self._current = Counter(dict(self._current.most_common(MAX_NAMES)))

    def _make_room_for(self, name: str) -> None:
        """Drop the totals of the smallest recent writer, if ``name`` has written twice as much.

        They are not added to ``OTHER``, where they would look like a burst of writes.
        """
        if len(self.totals) > MAX_NAMES:
            recent = self._previous + self._current
            smallest = min((each for each in self.totals if each != OTHER), key=recent.__getitem__)
            if recent[name] > 2 * recent[smallest]:
                del self.totals[smallest]

    def _advance(self) -> None:
        """Begin a new window if the current one has ended."""
        now = trio.current_time()
        if now >= self._window_end:
            self._previous = self._current if now < self._window_end + WINDOW else Counter()
            self._current = Counter()
            self._window_end = (now // WINDOW + 1) * WINDOW
