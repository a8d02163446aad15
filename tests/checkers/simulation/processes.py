"""What makes the tasks of a host a process: a clock and a secret of its own, and it can be stopped.

Only the clock of leases differs between hosts. trio has one clock for all.

The hosts ``s+1``, ``s+2`` and so on run copies of one process, so they share its clock and secret.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache
from hashlib import blake2b

import trio

from bench.harness.simulated import Clock
from tests.checkers.chaos.holder import Skew

HERE: ContextVar[str] = ContextVar("HERE", default="")
"""The host on which a task runs. Its child tasks run there as well."""

SLOW, FAST = 0.95, 1.05
"""The speeds of clocks between which leases are promised to be safe."""


def is_copy(host: str) -> bool:
    """Return whether a host runs one of several copies of a process."""
    return "+" in host


class Processes(trio.abc.Instrument):
    """The processes of all hosts.

    Args:
        clock: the true time.
        skew: says how the clock of a host differs from it. It is asked once for each.

    Attributes:
        killed: when which hosts were killed.
    """

    def __init__(self, clock: Clock, skew: Callable[[str], Skew]) -> None:
        self.skew = cache(lambda host: skew(host.partition("+")[0]))
        self.killed: dict[str, float] = {}
        self._clock = clock
        self._stopped: dict[str, list[trio.lowlevel.Task]] = {}  # with the tasks that could run
        self._over = False

    def now(self) -> float:
        """Return what the clock of this host shows."""
        shown = self.skew(host := HERE.get()).shown(self._clock.now)
        # Simulated timers have no jitter. Copies would renew a lease in the same nanosecond, which
        # gives their leases the same id.
        return round(shown, 8) + int(host[-1]) * 1e-9 if is_copy(host) else shown

    def seal(self, made: bytes) -> bytes:
        """Return what marks lease bytes as those of this host."""
        return blake2b(made + HERE.get().partition("+")[0].encode(), digest_size=8).digest()

    def stop(self, host: str) -> None:
        """Let no task of a host go on from its next await, not even if it is cancelled."""
        if not self._over:
            trio.lowlevel.add_instrument(self)
            self._stopped.setdefault(host, [])

    def kill(self, host: str) -> None:
        """Stop a host for good. If its tasks were cancelled instead, they would clean up."""
        self.killed.setdefault(host, self._clock.now)
        self.stop(host)

    def go_on(self, host: str) -> None:
        """Let the tasks of a host run again, unless it was killed."""
        if host not in self.killed or self._over:
            _runnable().extend(self._stopped.pop(host, ()))

    async def run(self) -> None:
        """Wait until cancelled. Then let all tasks run, so that they can end."""
        try:
            await trio.sleep_forever()
        finally:
            self._over = True
            for host in [*self._stopped]:
                self.go_on(host)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Take a task back that trio is about to run, if its host is stopped."""
        waiting = self._stopped.get(task.context.get(HERE, ""))
        if waiting is not None:
            _runnable().remove(task)
            waiting.append(task)


def _runnable() -> deque[trio.lowlevel.Task]:
    """Return the tasks that trio runs next. There is no public way."""
    return trio._core._run.GLOBAL_RUN_CONTEXT.runner.runq
