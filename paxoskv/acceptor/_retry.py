"""How an acceptor repeats its background work, and what it does when that fails."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection
from contextvars import ContextVar
from random import Random
from typing import Final, NoReturn, TypeVar

import trio

from ..errors import PaxosKVError
from ..limits import MAX_BACKGROUND_BACKOFF, MAX_ROUND_CALLS, WARNING_INTERVAL
from ..tasks import leaves
from .host import FATAL

_ItemT = TypeVar("_ItemT")

FAILURES: Final = ContextVar[dict[str, int]]("failures")
"""Where :func:`repeat` counts failures, by the last part of its logger's name. Tasks inherit it."""


async def repeat(
    step: Callable[[], Awaitable[object]],
    interval: float,
    what: str,
    logger: logging.Logger,
    rng: Random,
) -> NoReturn:
    """Run a step again and again, until cancelled. If it fails, warn and retry with backoff.

    A failure that lasts is logged once in ``WARNING_INTERVAL``, and so is its end. An error that
    is not one of ours is logged with its traceback.

    Args:
        step: does what is due.
        interval: the longest wait between two steps that succeed, in seconds.
        what: what the step does, as the end of a sentence that begins with "cannot".
        logger: receives the warnings.
        rng: draws the jitter, so that the members do not all work at the same moment.

    Raises:
        StoreDamaged, AssertionError, MemoryError: see ``FATAL``. They come in an exception group.
    """
    counts, name = FAILURES.get({}), logger.name.rpartition(".")[-1]
    counts.setdefault(name, 0)
    wait = interval
    failure: type[BaseException] | None = None  # the kind of error that was logged last
    warned = -math.inf
    while True:
        try:
            await step()
        except* FATAL:
            raise
        except* Exception as group:
            counts[name] += 1
            unexpected = [each for each in leaves(group) if not isinstance(each, PaxosKVError)]
            error = unexpected[0] if unexpected else next(leaves(group))
            now = trio.current_time()
            if type(error) is not failure or now >= warned + WARNING_INTERVAL:
                failure, warned = type(error), now
                trace = error if unexpected else None
                logger.warning("cannot %s, and will retry: %s", what, error, exc_info=trace)
            wait = min(2 * wait, MAX_BACKGROUND_BACKOFF)
        else:
            if failure is not None:
                logger.info("can %s again", what)
            wait, failure = interval, None
        await trio.sleep(wait * rng.uniform(0.5, 1.0))


async def try_each(
    function: Callable[[_ItemT], Awaitable[object]], items: Collection[_ItemT]
) -> None:
    """Call a function with each item, for as many at a time as share a round.

    A failure ends one of the workers and no other. So one bad key does not hold up the rest, and
    without a quorum this ends after a single timeout.

    Raises:
        PaxosKVError: the first failure, once all workers have ended.
    """
    left = iter(items)
    failures: list[PaxosKVError] = []

    async def work() -> None:
        try:
            for item in left:
                await function(item)
        except FATAL:
            raise
        except PaxosKVError as error:
            failures.append(error)

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(items), MAX_ROUND_CALLS)):
            nursery.start_soon(work)
    if failures:
        raise failures[0]
