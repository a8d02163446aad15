"""Decodes large lists and dicts one at a time, so that leases are renewed in between.

A dict of 1 MiB can keep the client's thread busy for a tenth of a second. In each pass of its event
loop, trio runs every task that is ready, so 100 concurrent calls would stop all renewals for ten
seconds. A checkpoint in each call would only move those seconds to the next pass. So the calls
queue, and the loop makes several passes before each one continues.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

import trio

from paxoskv.entry import Entry
from paxoskv.errors import ProtocolError
from paxoskv.leases import bare
from paxoskv.limits import KIB
from paxoskv.paxos.operation import VALUE, VERSION, Known
from paxoskv.values import QUICKLY_DECODED_BYTES, is_container, to_entry

UNPACED_BYTES: Final = 2 * KIB
"""A list or dict up to this size is decoded at once: that costs little more than its call."""

MAX_PASSES: Final = 16
"""How many passes the event loop makes before a very large value: about what a renewal needs."""

# Each event loop has a queue for each power of two of the passes, so that a small value does not
# wait behind large ones. Finished writes have their own queues, because their ttl is running.
_queues: Final = trio.lowlevel.RunVar[dict[tuple[int, bool], trio.StrictFIFOLock] | None]("queues")


def passes_before(found: Known | ProtocolError) -> int:
    """Return how many passes the event loop makes before a version is decoded; usually 0."""
    value = None if isinstance(found, ProtocolError) else found[VALUE]
    if value is None or len(value) <= UNPACED_BYTES or not is_container(bare(value)):
        return 0
    return min(1 + len(value) // QUICKLY_DECODED_BYTES, MAX_PASSES)


async def pace(found: Known | ProtocolError, *, is_own: bool = False) -> None:
    """Wait until a version may be decoded. For most values, this is not even a checkpoint."""
    if passes := passes_before(found):
        if (queues := _queues.get(None)) is None:
            _queues.set(queues := defaultdict(trio.StrictFIFOLock))
        async with queues[passes.bit_length(), is_own]:
            for _ in range(passes - 1):  # acquiring the lock was the first
                await trio.lowlevel.checkpoint()


async def paced_entry(key: str, known: Known, *, is_own: bool = False) -> Entry:
    """Wait with :func:`pace`, and return the entry of a version, as :func:`.to_entry` does."""
    await pace(known, is_own=is_own)
    return to_entry(key, known[VERSION], known[VALUE], is_own=is_own)
