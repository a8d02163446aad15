"""Advice that many errors give, and on which they must agree.

A directory that cannot serve is emptied, but only when all other members are ready, as ``/readyz``
reports. It is not enough that a quorum answers: one of its members may have just joined, and still
lack keys; or an unfinished reconfiguration may need this directory. In both cases, some member is
not ready.

That condition alone could last for ever: two damaged members would wait for each other. So the
advice always has a second way, which needs no condition because it destroys nothing.
"""

from __future__ import annotations

from typing import Final

_CONDITION: Final = "only when all other members are ready"
_OTHERWISE: Final = (
    "(if `paxoskv status` does not show them all ready, do not wait: empty it by moving its "
    "contents aside, and keep them)"
)

WHEN_READY: Final = f"{_CONDITION} {_OTHERWISE}"
"""The condition under which a member's directory may be emptied, and what to do otherwise."""

REPLACE_MEMBER: Final = (
    f"replace the member: empty its directory, but {_CONDITION}, and run `paxoskv start` "
    f"{_OTHERWISE}"
)
"""How to get a member back that the cluster still lists. It continues a sentence."""

CHECK_RESCUE: Final = (
    "Keep the old directories: a rescue from only new, removed or damaged members may lack keys, "
    "and then exits with 6"
)
"""The warning that follows any advice to make a backup from directories."""

FREE_SPACE: Final = (
    "enlarge the disks, or delete keys and run `paxoskv compact`. Tiny values need `paxoskv purge` "
    "too"
)
"""How to end a shortage of disk space. It continues a sentence."""

END_SHORTAGE: Final = (
    "lower --reserve if `paxoskv status` shows it too large, but not below the room that a "
    f"compaction needs, which is its default; or {FREE_SPACE}"
)
"""The same for a writer, who does not know the cause. It continues a sentence."""
