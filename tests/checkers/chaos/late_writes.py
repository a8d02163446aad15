"""Writes that time out on purpose, and are repeated or settled once their version is dropped.

The answer then rests on the winner that members name. So does the next write, whose
cached version is dropped too. All calls are part of the history.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, cast

import trio

from paxoskv import KV, Unavailable
from paxoskv.paxos.messages import Compacted
from paxoskv.paxos.proposer import Proposer
from tests.checkers.linearizability.history import Recorder

from .workload import COMPACT_PATIENCE, SETTLE_TRIES, WRITES, Repeat, Workload

LATE = "g.late"  # limited certificates may write it, and prefix watches see it
"""The key, which all processes share."""

TIMEOUTS = 0.0005, 0.001, 0.003, 0.01
"""Seconds for a write on the fast path: usually enough to send it, but not for the replies."""


class LateWrites(Workload):
    """The late writer of a process.

    Attributes:
        patient: its client, with the usual timeout. It must be set first.
        rival: the calls of another client, which may compact. Its ``kv`` must be set first.
        has_settled: whether a ``settle`` has been told a winner.
    """

    patient: KV

    def __init__(
        self, recorder: Recorder, name: str, rng: Random, write: Callable[[dict[str, Any]], None]
    ) -> None:
        super().__init__(recorder, f"{name}.late", rng, lambda: LATE, cancelled=0)
        self.rival = Workload(recorder, f"{name}.rival", rng, lambda: LATE, cancelled=0)
        self.has_settled = self._is_settling = False
        self._write = write
        self._listen()

    async def step(self) -> None:
        """Make a patient write, which refreshes the cached version, and then an impatient one."""
        began, self.kv = trio.current_time(), self.patient
        await self.make(self._rng.choice(WRITES), LATE)
        # Between regions, a write may take two phases, and then sends its value only halfway.
        second_half = (trio.current_time() - began) * self._rng.uniform(0.5, 1)
        timeout = self._rng.choice([self._rng.choice(TIMEOUTS), second_half])
        self.kv = self.patient.with_timeout(timeout)
        await self.make(self._rng.choice(WRITES), LATE)

    async def _find_out(self, write: int, error: Unavailable, repeat: Repeat | None) -> None:
        self.open = [(write, error)]
        await self.rival.make("latest", LATE)  # so that the history shows the true winner
        for _ in range(self._rng.randint(1, 2)):
            await self.rival.put(LATE)
        with trio.move_on_after(COMPACT_PATIENCE), suppress(Unavailable, *self.tolerated):
            await self.rival.kv.compact(LATE)
        self.kv = self.patient
        if repeat and self._rng.random() < 0.7:
            await repeat()
        self._is_settling = True
        for _ in range(SETTLE_TRIES):
            if not self.open or await self.settle():
                break
        self._is_settling = False

    def _session(self) -> str:
        return self._name  # `kv` is always a view of the same client

    def _listen(self) -> None:
        """Record each winner that a proposer of this process is told, for any key."""
        receive = Proposer.receive

        def recorded(proposer: Proposer, acceptor: bytes, reply: Any, again: bool = False) -> Any:
            if isinstance(reply, Compacted) and reply.winner and proposer.own:
                is_settle = self._is_settling and proposer.instance.key == LATE
                self.has_settled |= is_settle
                call = "settles" if is_settle else "writes"
                self._write({"call": call, "has_won": reply.winner == proposer.own.id})
            return receive(proposer, acceptor, reply, again)

        cast("Any", Proposer).receive = recorded
