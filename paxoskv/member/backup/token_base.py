"""The token base of a new cluster, which also tells whether the cluster was restored.

A fencing token is a version plus the cluster's token base. A new cluster may replace a lost one,
and the resources that the old locks protected still remember the old tokens. The new tokens must be
higher. So the new base is the current time in microseconds: no lock gets a million versions a
second.

The base has a second use. ``backup`` overwrites the backup of another cluster only if the running
cluster was restored since, because an empty replacement must not destroy the last copy of the data.
A recent base does not prove a restore: a cluster that ``bootstrap`` creates empty has one too. So
the base of an empty cluster is a multiple of 1024, like the 0 of ``init``, and the base of a
restored cluster never is.

A cluster that was restored by a release before 0.5.0 has such a multiple with a chance of 1 in
1024. ``backup`` then merely asks for another file name.
"""

from __future__ import annotations

from typing import Final

MIN_TOKEN_BASE: Final = 2**50
"""The lowest base that a clock may give. A clock that says 2005 or earlier was never set."""

_EMPTY_STEP: Final = 1024


def token_base_at(time: int, *, restored: bool) -> int:
    """Return the base of a cluster that is created at a time, in microseconds since 1970."""
    if restored:
        return time if is_restored(time) else time + 1
    return time - time % _EMPTY_STEP


def is_restored(token_base: int) -> bool:
    """Return whether the cluster with this base began with the keys of a backup."""
    return token_base % _EMPTY_STEP != 0
