"""Backoff functions as users might write them: too eager, too patient, and sometimes broken."""

from __future__ import annotations

from random import Random

from paxoskv.client.backoff import BackoffFunction


class BackoffError(Exception):
    """The bug in a backoff function. A call that raises this has written nothing."""


def draw_backoff(rng: Random, *, may_fail: bool) -> BackoffFunction | None:
    """Return a backoff function for half of all clients."""
    own = Random(rng.random())  # the function may run in another thread

    def erratic(lost_attempts: int, round_trip: float) -> float:
        if may_fail and own.random() < 0.2:
            raise BackoffError
        return own.choice((0, 2, 2, 10)) * own.random() * min(lost_attempts, 4) * round_trip

    return rng.choice((None, erratic))
