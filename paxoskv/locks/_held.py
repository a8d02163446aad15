"""The handle that a running block gets: its fencing token and the validity of its lease."""

from __future__ import annotations

from .. import leases


class Held:
    """The lease of a running ``lock``, ``semaphore`` or ``keep`` block. Any thread may read it.

    Attributes:
        token: a fencing token, higher than that of any earlier holder. Send it with every write to
            the protected service, which must reject any token below the highest it has seen. It is
            the version of the key at which the block began, plus a large constant in a cluster that
            was restored from a backup. With ``restore=True`` it stays the same during a gap, and
            then follows the version that restored the value.
        key: the key that has the lease. For a semaphore it names the permit, and only tokens of the
            same permit can be compared.
    """

    key: str

    def __init__(self, description: str, token: int, until: float) -> None:
        self.token = token
        self._description = description
        self._until = until

    def __repr__(self) -> str:
        return f"<{self}, token {self.token}{', lost' if self.lost else ''}>"

    def __str__(self) -> str:
        return self._description

    @property
    def until(self) -> float:
        """When the lease ends unless it is renewed, on the clock of ``leases.now``."""
        return self._until

    @property
    def lost(self) -> bool:
        """Whether the lease is lost or the block has ended.

        Once true it stays true, except that with ``restore=True`` it is false again after the gap.
        """
        return leases.now() >= self._until
