"""Waits until the members of a cluster have finished their background work."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from bench.harness.progress import shown

IDLE_CORES: Final = 0.15
IDLE_SECONDS: Final = 2.0
"""A cluster is idle once all members together use less than so many cores for so many seconds."""

SAMPLES: Final = 20
"""How often the CPU time is read in ``IDLE_SECONDS``."""

MAX_BUSY: Final = 300.0
"""Seconds after which a cluster that is still busy is no longer waited for."""


class Sample(NamedTuple):
    """A moment on trio's clock, and the CPU seconds that the members had used by then."""

    time: float
    cpu: float


async def until_idle(cpu: Callable[[], float]) -> Sample:
    """Wait until a cluster is idle, or for ``MAX_BUSY``. Return the moment when it became idle.

    Args:
        cpu: returns the CPU seconds that the members have used so far.
    """
    began = trio.current_time()
    window = deque([Sample(began, cpu())], maxlen=SAMPLES + 1)
    async with shown(
        lambda: f"the members are still busy after {trio.current_time() - began:.0f} s"
    ):
        while trio.current_time() < began + MAX_BUSY:
            await trio.sleep(IDLE_SECONDS / SAMPLES)
            first, last = window[0], Sample(trio.current_time(), cpu())
            window.append(last)
            seconds = last.time - first.time
            if seconds >= IDLE_SECONDS and last.cpu - first.cpu < IDLE_CORES * seconds:
                return first
    return window[-1]
