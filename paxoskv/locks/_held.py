"""What a block may rely on while it runs, and for how long."""

from __future__ import annotations

from .. import leases


class Held:
    """What the block of a ``lock`` or a ``keep`` holds. Any thread may read it.

    Attributes:
        token: a fencing token: the version of the key with which the block began, which is higher
            than that of any earlier holder. Send it with all that you write elsewhere, and let the
            receiver reject any token below the highest that it has seen. With ``restore=True`` it
            stays the same during a gap, and then becomes the version that restored the value.
            In a cluster that was restored from a backup, a large constant is added to the version.
    """

    def __init__(self, what: str, token: int, until: float) -> None:
        self.token = token
        self._what = what
        self._until = until

    def __repr__(self) -> str:
        return f"<{self}, token {self.token}{', lost' if self.lost else ''}>"

    def __str__(self) -> str:
        return self._what

    @property
    def until(self) -> float:
        """Until when the block can rely on it without a renewal, on the clock of ``leases.now``."""
        return self._until

    @property
    def lost(self) -> bool:
        """Whether the block can no longer rely on what it holds, or has ended.

        This stays true, except that with ``restore=True`` it is false again after the gap.
        """
        return leases.now() >= self._until
