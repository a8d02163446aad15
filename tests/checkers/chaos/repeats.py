"""Sets that time out on purpose, and are then repeated twice. Exactly one call must win.

Random calls seldom lose the answer to a win, least of all on a busy machine. All calls are part of
the history.
"""

from __future__ import annotations

from random import Random

import trio

from paxoskv import KV, Unavailable
from tests.checkers.linearizability.history import Recorder

from .workload import Repeat, Workload

AGAIN = "g.again."  # limited certificates may write it, and prefix watches see it
"""The prefix of the keys. Each process has one of its own, so that its sets mostly win."""


class Repeats(Workload):
    """The repeating writer of a process.

    Attributes:
        patient: its client, with the usual timeout. It must be set first.
    """

    patient: KV

    def __init__(self, recorder: Recorder, name: str, rng: Random) -> None:
        super().__init__(recorder, f"{name}.again", rng, lambda: AGAIN + name, cancelled=0)

    async def step(self) -> None:
        """Measure how long a put takes, and give the next set less time than that."""
        key, began, self.kv = self._key(), trio.current_time(), self.patient
        if not await self.put(key):
            return
        timeout = (trio.current_time() - began) * self._rng.uniform(0.2, 0.8)
        ver, value = self._known[key] + 1, self._value()
        for kv in self.patient.with_timeout(timeout), self.patient, self.patient:
            self.kv = kv
            await self._win(key, ver, value)

    async def _find_out(self, write: int, error: Unavailable, repeat: Repeat | None) -> None:
        """Leave that to the repeats."""

    def _session(self) -> str:
        return self._name  # `kv` is always a view of the same client
