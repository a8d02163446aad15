"""Summary statistics of samples."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from .load import Measured


def percentile(values: Iterable[float], percent: float) -> float:
    """Return the value below which ``percent`` % of all lie, interpolated; NaN if there is none."""
    ordered = sorted(values)
    if not ordered:
        return float("nan")
    position = (len(ordered) - 1) * percent / 100
    low = int(position)
    high = min(low + 1, len(ordered) - 1)
    return ordered[low] + (ordered[high] - ordered[low]) * (position - low)


def jain(shares: Sequence[float]) -> float:
    """Return Jain's index of shares: 1 if they are equal, 1/N if one of N has everything."""
    squares = sum(share * share for share in shares)
    return sum(shares) ** 2 / (len(shares) * squares) if squares else float("nan")


def longest_gap(times: Iterable[float], began: float, ended: float) -> float:
    """Return the longest time between ``began`` and ``ended`` without any of these events."""
    inside = [began, *sorted(time for time in times if began < time < ended), ended]
    return max(later - earlier for earlier, later in pairwise(inside))


def longest_wait(measured: Measured, since: float) -> float:
    """Return the longest time in which one of the callers completed nothing, in seconds.

    Unlike a latency percentile, this includes calls that failed or never ended.

    Args:
        measured: what was measured.
        since: when to begin, in seconds since the epoch.
    """
    completed: dict[float, list[float]] = defaultdict(list)
    for caller, time in zip(measured.by, measured.completed, strict=True):
        completed[caller].append(time)
    return max(
        longest_gap(completed[caller], since, measured.ended) for caller in range(measured.callers)
    )


def handoffs(held: Measured) -> Measured:
    """Convert the intervals in which a lock was held into handoff latencies.

    Raises:
        RuntimeError: two callers held it at the same time.
    """
    completed, took, by = [], [], []
    holders = sorted(zip(held.completed, held.took, held.by, strict=True))
    for (freed, _, before), (end, seconds, caller) in pairwise(holders):
        began = end - seconds
        if began < freed:
            raise RuntimeError(f"callers {before:.0f} and {caller:.0f} held the lock at once")
        if caller != before:  # otherwise no other caller was waiting
            completed.append(began)
            took.append(began - freed)
            by.append(caller)
    return replace(held, completed=completed, took=took, by=by)


def summarize(measured: Measured) -> dict[str, Any]:
    """Return what was measured under a load, as the results have it.

    ``rate`` is in calls per second, ``median`` and ``p99`` are in milliseconds. ``clients``,
    ``members`` and ``busiest`` (of the members) are the CPU time of a call, in microseconds.
    ``others`` is the share of the CPUs that all other processes used meanwhile, in percent.
    """
    times = sorted(measured.took)
    calls = len(times) or float("nan")
    used = measured.used
    return {
        "rate": len(times) / measured.seconds,
        "median": percentile(times, 50) * 1e3,
        "p99": percentile(times, 99) * 1e3,
        "clients": used.clients / calls * 1e6,
        "members": sum(used.members.values()) / calls * 1e6,
        "busiest": max(used.members.values(), default=0.0) / calls * 1e6,
        "others": used.others(measured.seconds),
        "errors": measured.errors,
    }
