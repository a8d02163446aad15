"""Wait for what nothing tells of, such as the end of a task in a server."""

from __future__ import annotations

from collections.abc import Callable

import trio


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until a condition holds. Raise :exc:`trio.TooSlowError` if it takes too long."""
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.001)
