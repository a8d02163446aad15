"""Holds up single steps of transactions and of ``get_many``. The simulation does that too.

A step has one frame for all keys, and is over in a round trip. Without this, a fault would hardly
ever leave a committed transaction, let alone half of one, to the members. Nor would a whole
transaction fit between two keys of one pass of a reader.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any, Final
from unittest.mock import patch

import trio

from paxoskv.client.client import Client, look_up, past_intents

DELAYED, STALLED = 0.1, 0.01
"""How many of a transaction's proposals are held up for a few round trips, and for long."""

LATE_DECISIONS = 0.05
"""How many further decisions are held up for long. Most of these lose, after the caller's error."""

MAX_STALL: Final = 2.0
"""For how many seconds at most. Most stalled transactions outlast their intents."""

STAGGERED = 0.3
"""How many look-ups, pages and waits of ``get_many`` are held up. As many pages are short."""


@contextmanager
def stalls(
    rng: Random,
    round_trip: float,
    on_stall: Callable[[], object] = lambda: None,
    *,
    long: bool = True,
) -> Iterator[None]:
    """Hold up the clients that are opened during a block.

    Args:
        on_stall: is called at each long stall.
        long: whether there are any of those.
    """
    decide, page = Client.decide_at_once, Client.page

    async def stalled(client: Client, *args: Any, **options: Any) -> Any:
        if long and rng.random() < STALLED + LATE_DECISIONS * options.get("is_decision", False):
            on_stall()
            await trio.sleep(rng.uniform(0, MAX_STALL))
        elif rng.random() < DELAYED:
            await trio.sleep(rng.uniform(0, 8 * round_trip))
        return await decide(client, *args, **options)

    async def stagger(*, waits: bool = True, **_: object) -> None:
        if not waits and rng.random() < STAGGERED:
            await trio.sleep(rng.uniform(0, rng.choice((8 * round_trip, 0.1))))

    async def late_look_up(shared: object, name: str, *args: Any, **options: Any) -> Any:
        if name == "get":
            await stagger(**options)
        return await look_up(shared, name, *args, **options)

    async def late_wait(shared: object, name: str, *args: Any) -> Any:
        if name == "get":
            await stagger(waits=False)
        return await past_intents(shared, name, *args)

    async def late_page(client: Client, *args: Any, **options: Any) -> Any:
        if rng.random() < STAGGERED and not options.get("waits", True):
            options["limit"] = rng.randint(1, 4)
        await stagger(**options)
        return await page(client, *args, **options)

    with (
        patch.multiple(Client, decide_at_once=stalled, page=late_page),
        patch.multiple("paxoskv.client.client", look_up=late_look_up, past_intents=late_wait),
    ):
        yield
