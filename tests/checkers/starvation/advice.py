"""The rules of "TTL and timeout" in the manual's page on regions. All times are in seconds."""

from __future__ import annotations

MANY_TRIERS = 8


def timeout(writers: int, round_trip: float) -> float:
    """Return the timeout for a key with so many writers and readers."""
    return writers * (2 * round_trip + 0.025)


def first_timeout(round_trip: float) -> float:
    """Return the least timeout for a client's first write of a contended key."""
    return 12 * round_trip


def ttl(round_trip: float, *, is_contended: bool = False, keepers: int = 0) -> float:
    """Return the TTL for a lock or a semaphore, or for a value that so many clients keep."""
    return max(1.0, (40 if is_contended else 10) * round_trip, 3 * timeout(keepers, round_trip))


def disturbed_ttl(round_trip: float) -> float:
    """Return the TTL for a lock or a semaphore whose pollers disturb the renewals after a failure.

    If a member falls silent, each poller waits for it once, and overruns its turn. If only some
    clients cannot reach it, each of the others needs three turns to find their queue.
    """
    return 80 * round_trip
