"""Garbage collector tuning for acceptor processes, where a collection stalls all requests.

An acceptor holds many small, acyclic objects and replaces them constantly. Python mistakes that for
heap growth and runs full collections again and again. Each pauses for up to 0.2 s, frees nothing,
and hits all members at the same moment. So a full collection is run only when the number of objects
has really grown.

The allocator of glibc has another problem. Caches, tables and write buffers leave free holes in
its heap, but by itself it returns only the end of the heap to the system. A process would thus go
on growing long after its caches are full. So the allocator is regularly told to return the holes.
"""

from __future__ import annotations

import ctypes
import gc
import sys
from typing import Final, NoReturn

import trio

MAX_OBJECTS: Final = 3_000_000
"""With more objects in its process, an acceptor runs a full garbage collection. The keys in memory
need fewer than this, so the excess is likely to be garbage. If more than half of this number are
live, the threshold is twice the number of live objects."""


_YOUNG_THRESHOLD: Final = 2_000  # allocations between young collections
_FULL_THRESHOLD: Final = 100_000  # finite, because some builds cannot count their objects
_CHECK_INTERVAL: Final = 1.0  # seconds between object counts
_CHECKS_PER_TRIM: Final = 10  # a trim takes milliseconds, and reusing its pages costs page faults


def defer_full_collections() -> None:
    """Leave full collections in this process to :func:`collect_old_objects`."""
    gc.set_threshold(_YOUNG_THRESHOLD, 0, _FULL_THRESHOLD)


async def collect_old_objects() -> NoReturn:
    """Run a full collection whenever there are too many objects, until cancelled.

    At regular intervals, also return free memory to the system.
    """
    limit = MAX_OBJECTS
    # Only glibc has this function.
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    while True:
        for _ in range(_CHECKS_PER_TRIM):
            await trio.sleep(_CHECK_INTERVAL)
            if sys.getallocatedblocks() > limit:
                gc.collect()
                limit = max(MAX_OBJECTS, 2 * sys.getallocatedblocks())
        if trim:
            trim(ctypes.c_size_t(0))
