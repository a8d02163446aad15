"""The token base of a new cluster, which also tells whether the cluster was restored.

A fencing token is a version plus the cluster's token base. A cluster may succeed a lost one, whose
tokens are still remembered elsewhere. So its base is the current time in microseconds: versions
grow more slowly than that clock.

A backup may replace the file of a lost cluster only if it is of a cluster that was restored since.
A recent base does not prove that, because a cluster that begins empty has one too. So the base of
such a cluster is a multiple of 1024, like the 0 of ``init``, and that of a restored one never is.
Earlier releases did not avoid these multiples: one in 1024 of their restores is not recognized, and
then ``backup`` asks for another file name.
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
