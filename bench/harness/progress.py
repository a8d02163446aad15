"""Progress output on standard error."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import click
import trio

INTERVAL = 10.0
"""Seconds between two lines of progress."""

_BEGAN = time.monotonic()


def say(text: str) -> None:
    """Print a line, prefixed with the seconds since the program started."""
    click.echo(f"{time.monotonic() - _BEGAN:5.0f} s  {text}", err=True)


@asynccontextmanager
async def shown(text: Callable[[], str]) -> AsyncIterator[None]:
    """Print the progress of an ``async with`` block periodically.

    Args:
        text: returns the line to print.
    """

    async def show() -> None:
        while True:
            await trio.sleep(INTERVAL)
            say(text())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(show)
        yield
        nursery.cancel_scope.cancel()
