"""Many keys, and the callers that write or read them. The soak tests use these too."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio

CALLERS: Final = 256
"""How many callers write and read."""

TIMEOUT: Final = 600.0
"""The timeout of a call, in seconds: a stall should show in the figures, not end the run."""


def key(number: int) -> str:
    """Return the name of a key. Names of successive numbers are far apart in order."""
    return f"{number * 2_654_435_761 % 2**32:08x}"  # an odd factor: all names differ


async def for_each(numbers: Iterator[int], call: Callable[[int], Awaitable[None]]) -> None:
    """Make a call for each number, by ``CALLERS`` concurrent callers."""

    async def caller() -> None:
        for number in numbers:
            await call(number)

    async with trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(caller)
