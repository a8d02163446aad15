"""Members that remember all winners, few or none, and clients that trust a cached version briefly.

A run is too short to fill a real table, or to outlast ``MAX_VERSION_AGE``. Without this, no run
would reach the code that copes with a forgotten winner.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random

from bench.harness.simulated import replaced
from paxoskv.client import _version_cache
from paxoskv.paxos import winners

FULL, TINY, EMPTY = "full", "tiny", "empty"
TABLES = FULL, FULL, TINY, EMPTY
"""What the tables of a run may be. What is named twice is twice as likely."""

TINY_BYTES = 2000, 8000
"""The limits of tiny tables: enough for a few winners, or a few dozen."""

SHORT_AGE = 0.3
"""For how many seconds a write follows a cached version, in some runs."""


@contextmanager
def with_tables(rng: Random, table: str | None) -> Iterator[None]:
    """Give all members one of the ``TABLES``; None: the seed decides which."""
    drawn, size, is_brief = rng.choice(TABLES), rng.choice(TINY_BYTES), rng.random() < 0.3
    with ExitStack() as stack:
        if (table or drawn) == EMPTY:
            stack.enter_context(replaced(winners.Winners, "of", lambda *_: None))
        elif (table or drawn) == TINY:
            stack.enter_context(replaced(winners, "MAX_WINNER_BYTES", size))
        if is_brief:
            stack.enter_context(replaced(_version_cache, "MAX_VERSION_AGE", SHORT_AGE))
        yield
