"""The advice for a directory that cannot serve. Many errors give it, and they must agree.

The advice is to empty the directory, but only when all other members are ready, as ``/readyz``
reports. It is not enough that a quorum answers: one of its members may have just joined, and still
lack keys; or an unfinished reconfiguration may need this directory. In both cases, some member is
not ready.
"""

from __future__ import annotations

from typing import Final

WHEN_READY: Final = "only when all other members are ready"
"""The condition under which a member's directory may be emptied."""

REPLACE_MEMBER: Final = (
    f"replace the member: empty its directory, but {WHEN_READY}, and run `paxoskv start`"
)
"""How to get a member back that the cluster still lists. It continues a sentence."""
