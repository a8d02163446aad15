"""The user's own pause after a lost ballot: the argument ``backoff`` of ``open_kv``.

The function runs in the task of a round, which other calls share. So whatever goes wrong in it must
become the error of one call. It applies only to the user's writes: reads and leases also run in
background tasks, which have no caller to receive such an error.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from inspect import iscoroutinefunction
from numbers import Real
from typing import TypeAlias

from paxoskv._base.arguments import Seconds, in_seconds, type_name

BackoffFunction: TypeAlias = Callable[[int, float], Seconds]
"""Maps the number of lost attempts, from 1, and the round-trip time to a pause; all in seconds."""


def check_backoff(backoff: BackoffFunction | None) -> BackoffFunction | None:
    """Return the argument of ``open_kv``, or raise ``TypeError``."""
    if backoff is not None and not callable(backoff):
        raise TypeError(f"backoff is a function or None, not {type_name(backoff)}")
    if iscoroutinefunction(backoff):
        raise TypeError("backoff is a plain function, not an async one: return the seconds to wait")
    return backoff


def pause_of(backoff: BackoffFunction, lost_attempts: int, round_trip: float) -> float:
    """Call the user's function, and return its result. Its errors pass through.

    Raises:
        TypeError, ValueError: the result is not a number of seconds.
    """
    result = in_seconds(backoff(lost_attempts, round_trip))
    if isinstance(result, bool) or not isinstance(result, Real):
        raise TypeError(f"backoff must return a number of seconds, not {type_name(result)}")
    seconds = float(result)
    if not 0 <= seconds < math.inf:
        raise ValueError(f"backoff must return a finite number of seconds from 0 up, not {seconds}")
    return seconds
