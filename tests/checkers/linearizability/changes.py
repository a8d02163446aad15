"""Checks that a watch with ``every=True`` has delivered each change once, or raised an error."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

SKIPS = "skips in silence"
REPEATS = "repeats or goes back to"


class Change(NamedTuple):
    """A version that a watch must deliver.

    Attributes:
        forgotten: the earliest time at which a purge may have forgotten it.
    """

    ver: int
    forgotten: float = math.inf


class Told(NamedTuple):
    """An entry that a watch has delivered, or the ``latest`` of a ``Compacted`` that it raised."""

    time: float
    key: str
    ver: int
    is_error: bool = False


def check_changes(
    told: Iterable[Told], changes: Mapping[str, Sequence[Change]], *, is_complete: bool
) -> Iterator[str]:
    """Yield what is wrong with all that one consumer was told, across its restarts.

    An error excuses the changes of its key up to its version, and those that a purge has forgotten
    by then. It must come before any later entry of their keys.

    Args:
        changes: those of each watched key, in ascending order.
        is_complete: whether the watch has had the time to deliver all of them.
    """
    delivered: dict[str, int] = {}
    excused: dict[str, int] = {}
    last_error = -math.inf

    def skipped(key: str, below: float) -> Iterator[str]:
        known = changes.get(key, ())
        passed = max(delivered.get(key, -1), excused.get(key, -1))
        start, end = (bisect_right(known, (ver, math.inf)) for ver in (passed, below - 1))
        if lost := [each.ver for each in known[start:end] if each.forgotten > last_error]:
            yield f"{SKIPS} the versions {lost[:10]} of {key!r}"

    for time, key, ver, is_error in told:
        if is_error:
            excused[key], last_error = max(ver, excused.get(key, -1)), time
        elif ver <= delivered.get(key, -1):
            yield f"{REPEATS} version {ver} of {key!r}, after {delivered[key]}"
        else:
            yield from skipped(key, ver)
            delivered[key] = ver
    for key in changes if is_complete else ():
        yield from skipped(key, math.inf)
