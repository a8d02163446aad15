"""``failover``: how long writers pause when a member is killed or stopped."""

from __future__ import annotations

import signal
import time
from dataclasses import dataclass
from typing import Final

import trio

from bench.harness.load import Load, run
from bench.harness.statistics import longest_gap, longest_wait
from bench.systems import System

from .interleaved import Emit

WRITERS: Final = 16
"""How many callers write through an outage."""

BEFORE: Final = 1.0
"""Seconds that writers are measured before a member is killed or stopped."""

AFTER: Final = 3.0
"""Seconds that they are measured from then on. A longer gap is capped at this."""

EVENTS: Final = {"kill": "SIGKILL", "stop": "SIGSTOP"}
"""What happens to a member, and the signal that does it."""


@dataclass(frozen=True)
class Outage:
    """A member is killed or stopped while callers write keys of their own.

    Attributes:
        system: the system.
        event: what happens: an item of ``EVENTS``.
        member: the number of the member. In a system with a leader, it is always the leader.
    """

    system: System
    event: str
    member: int

    async def measure(self, emit: Emit) -> None:
        """Measure it in a fresh cluster."""
        happened = 0.0
        async with self.system.start() as cluster:
            member = await cluster.leader() if self.system.has_leader else self.member

            async def fail() -> None:
                nonlocal happened
                await trio.sleep(BEFORE)
                happened = time.time()
                await cluster.kill(member, signal.Signals[EVENTS[self.event]])

            measured = await run(cluster, Load("put", WRITERS, BEFORE + AFTER), fail)
            cluster.check()
        completed = measured.completed
        emit(
            {
                "workload": "failover",
                "system": self.system.name,
                "event": self.event,
                "member": "the leader" if self.system.has_leader else "a member",
                "gap": longest_gap(completed, happened, measured.ended) * 1e3,
                "wait": longest_wait(measured, happened) * 1e3,
                "after": sum(at > measured.ended - 1 for at in completed),
                "errors": measured.errors,
            }
        )
