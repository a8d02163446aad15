"""Scrubbing: an acceptor slowly reads all its rows, to find damaged blocks before it needs them.

The store verifies the checksum of each block that it reads. A damaged block stops the acceptor
early, while the other members still have the data. A scan reads about 2,500 rows and at most
1.4 MiB a second, and the next one begins ten minutes after its end.

After its restart, a damaged acceptor serves what it can, but is not ready until a whole scan has
succeeded. The :class:`.ScrubRecord` remembers that, and where the scan goes on.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from random import Random
from typing import Final, NoReturn

import trio

from paxoskv._base.tasks import run_in_thread
from paxoskv.client.client import Client
from paxoskv.errors import StoreDamaged
from paxoskv.limits import KIB
from paxoskv.member.acceptor.host import Host

from ._retry import repeat

logger: Final = logging.getLogger("paxoskv.acceptor.scrubbing")

SCRUB_INTERVAL: Final = 600.0
"""The pause between two full scans, in seconds."""

SCRUB_PAGE_INTERVAL: Final = 0.25
"""The longest pause between two steps of a scan, in seconds."""

SCRUB_ROWS: Final = 512
"""The maximum number of rows in one step."""

SCRUB_BYTES: Final = 256 * KIB
"""A step ends once it has read this many bytes."""


async def scrub(host: Host, _: Client, rng: Random) -> NoReturn:
    """Scan all rows periodically, until cancelled.

    Raises:
        StoreDamaged: the first damage is found. The error comes in an exception group.
    """
    record, due = host.scrub_record, trio.current_time()
    if record.is_damaged:
        logger.warning("has found damage before, and is not ready until it has read all its data")

    async def step() -> None:
        nonlocal due
        await trio.sleep_until(due)
        reached = host.read_rows(record.position, SCRUB_ROWS, SCRUB_BYTES)
        if isinstance(reached, StoreDamaged):
            logger.error("goes on with its intact keys: %s", reached.args[0])
            record.note_damage()
        else:
            record.advance(reached)
        if not record.position:
            due = trio.current_time() + SCRUB_INTERVAL
        if record.file:
            with suppress(OSError):  # on a full disk, only a restart loses the position
                await run_in_thread(record.save)

    await repeat(step, SCRUB_PAGE_INTERVAL, "check the store", logger, rng)
