"""Scrubbing: an acceptor slowly reads all its rows, to find damaged blocks before it needs them.

The store verifies the checksum of each block that it reads. A damaged block stops the acceptor
early, while the other members still have the data. A scan reads about 2,500 rows and at most
1.4 MiB a second, and the next one begins ten minutes after its end.
"""

from __future__ import annotations

import logging
from random import Random
from typing import Final, NoReturn

import trio

from paxoskv.client.client import Client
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
        StoreDamaged: a block is damaged. The error comes in an exception group.
    """
    start = b""
    due = trio.current_time()

    async def step() -> None:
        nonlocal start, due
        await trio.sleep_until(due)
        start = host.read_rows(start, SCRUB_ROWS, SCRUB_BYTES)
        if not start:
            due = trio.current_time() + SCRUB_INTERVAL

    await repeat(step, SCRUB_PAGE_INTERVAL, "check the store", logger, rng)
