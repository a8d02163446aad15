"""Counts what this process holds, and tells a leak from a cache that is still warming up."""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

_SETTLING = 0.015  # seconds, in which a client sends its last commits and gets the last replies
_ATTEMPTS = 6

_ALLOWED = {"objects": 0.75, "threads": 0.25, "descriptors": 0.25}
"""By how much a count may rise per use. That of objects varies by a few dozen at any time."""


def _count() -> dict[str, int]:
    # The cache of attribute look-ups keeps their names alive.
    (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
    gc.collect()
    return {
        "objects": sys.getallocatedblocks(),  # unlike `gc`, this also sees strings and numbers
        "threads": threading.active_count(),
        "descriptors": len([*Path("/dev/fd").iterdir()]),
    }


async def leaked(
    use: Callable[[int], Awaitable[object]], uses: int, sleep: Callable[[float], Awaitable[None]]
) -> dict[str, float]:
    """Return what each use leaves behind, if every one of several batches leaves something.

    Args:
        use: gets its index in the batch.
        uses: the size of a batch.
    """

    async def count_after(number: int) -> dict[str, int]:
        for index in range(number):
            await use(index)
        await sleep(_SETTLING)
        return _count()

    now = await count_after(4)  # the first uses also free what other calls have left
    for _ in range(_ATTEMPTS):
        before, now = now, await count_after(uses)
        grown = {kind: (now[kind] - before[kind]) / uses for kind in now}
        grown = {kind: each for kind, each in grown.items() if each >= _ALLOWED[kind]}
        if not grown:
            break
    return grown
