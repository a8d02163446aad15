"""Ends a run that hangs, whether simulated time goes on for ever or stands still.

The limit counts the passes of trio's scheduler, so no machine or load changes the verdict.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

import trio

from bench.harness.simulated import MAX_IDLE

_T = TypeVar("_T")

MAX_PASSES = 2_000_000
"""That takes a few minutes. Most runs need under 100,000."""


async def in_time(main: Callable[..., Awaitable[_T]], *args: object) -> _T:
    """Run a function. If it hangs, cancel it, and raise ``TimeoutError`` with where tasks wait."""
    deadline = _Deadline()
    trio.lowlevel.add_instrument(deadline)
    try:
        with deadline.scope:
            return await main(*args)
    finally:
        if deadline.report:
            raise TimeoutError(deadline.report)


class _Deadline(trio.abc.Instrument):
    def __init__(self) -> None:
        self.scope, self.report = trio.CancelScope(), ""
        self._main = trio.lowlevel.current_task()
        self._passes = self._idle_passes = 0

    def after_io_wait(self, timeout: float) -> None:
        self._passes += 1
        # trio really waits only if nothing is due. The clock would soon give up, without a report.
        self._idle_passes = self._idle_passes + 1 if timeout else 0
        if not self.report and (self._passes >= MAX_PASSES or self._idle_passes > MAX_IDLE / 2):
            places = Counter(filter(None, map(_place, _family(self._main))))
            self.report = f"the run has not ended, at {trio.current_time():.1f} simulated seconds"
            self.report += "".join(f"\n  {count} in {place}" for place, count in places.items())
            self.scope.cancel()
        if self.report:
            for task in _family(self._main):
                _unshield(task)


def _family(task: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    """Yield a task and its descendants."""
    yield task
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _family(child)


def _place(task: trio.lowlevel.Task) -> str:
    """Return where a task waits, in the project's own code."""
    return " > ".join(
        f"{frame.f_code.co_qualname}:{line}"
        for frame, line in task.iter_await_frames()
        if frame.f_globals["__name__"].startswith(("paxoskv", "tests"))
    )


def _unshield(task: trio.lowlevel.Task) -> None:
    """Let the cancellation reach a clean-up that hangs. There is no public way."""
    status = task._cancel_status
    while status is not None:
        status._scope.shield, status = False, status.parent
