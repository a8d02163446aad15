"""Periodic background work of an acceptor, with retries and exponential backoff."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from random import Random
from typing import Final, NoReturn, TypeVar

import trio

from paxoskv._base.logs import BackgroundLogger
from paxoskv._base.tasks import leaves
from paxoskv.client.client import Client
from paxoskv.errors import PaxosKVError, ProtocolError
from paxoskv.limits import MAX_ROUND_CALLS, WARNING_INTERVAL
from paxoskv.member.acceptor.failures import FATAL

MAX_BACKGROUND_BACKOFF: Final = 2.0
"""The longest backoff before an acceptor retries expiry, settling or catch-up after a failure."""

_ItemT = TypeVar("_ItemT")

FAILURES: Final = ContextVar[dict[str, int]]("failures")
"""The failure counts of :func:`repeat`, by the last part of the logger name. Tasks inherit them."""


async def repeat(
    step: Callable[[], Awaitable[object]],
    interval: float,
    what: str,
    logger: logging.Logger | BackgroundLogger,
    rng: Random,
) -> NoReturn:
    """Run a step periodically, until cancelled. If the step fails, warn and retry with backoff.

    A persistent failure is logged once per ``WARNING_INTERVAL``, and the recovery is logged too.
    An error that is not a :class:`.PaxosKVError` is logged with its traceback.

    Args:
        step: one iteration of the work.
        interval: the longest wait after a successful step, in seconds.
        what: what the step does, as the end of a sentence that begins with "cannot".
        logger: receives the warnings.
        rng: the source of jitter, so that the members do not all work at the same moment.

    Raises:
        StoreDamaged, AssertionError, MemoryError: see ``FATAL``. Raised in an exception group.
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


@contextmanager
def skip_if_corrupt(
    client: Client, logger: logging.Logger | BackgroundLogger, verb: str, key: str
) -> Iterator[None]:
    """If a key turns out to be corrupt, end the block with a warning instead of an error.

    Whoever may write a key can make it undecidable, for example with a promise for the last ballot.
    A job that failed on such a key would retry for ever, and neglect the keys of everybody else.
    """
    try:
        yield
    except ProtocolError as error:
        client.check_usable()  # if the members refuse the client, the key is not at fault
        logger.warning("cannot %s %r: %s", verb, key, error)


async def try_each(
    function: Callable[[_ItemT], Awaitable[object]], items: Collection[_ItemT]
) -> None:
    """Call a function on each item, with as many concurrent calls as can share one round.

    A failure ends only the worker in which it occurs. So one bad key does not block the rest, and
    without a quorum this function ends after a single timeout.

    Raises:
        PaxosKVError: the first failure, once all workers have ended.
    """
    remaining = iter(items)
    failures: list[PaxosKVError] = []

    async def work() -> None:
        try:
            for item in remaining:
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
