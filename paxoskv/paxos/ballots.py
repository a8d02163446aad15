"""Unique ballots and proposal ids (rule R5)."""

from __future__ import annotations

from typing import Final

from ..errors import ProtocolError
from .eras import is_last
from .messages import Ballot

_MAX_COUNTED: Final = 2**40
"""Counting never gets above this ballot. Higher ones were set by hand, or are of a later era."""


class Ballots:
    """Generates the ballots and the proposal serials of one client, never the same one twice.

    Each ballot is higher than all earlier ones, whatever the instance, so that a call is not
    refused because of a promise made to an earlier call of the same client.

    Very high ballots have a counter of their own. Otherwise a client that has seen one would use
    higher ones for all keys, and so would every client that sees those.

    Args:
        proposer: the id in the ballots and in the proposal ids. No other client may use it.
    """

    __slots__ = ("_high", "_n", "_proposer", "_serial")

    def __init__(self, proposer: bytes) -> None:
        assert proposer, "only ballot 0 has no proposer"
        self._proposer = proposer
        self._n = 0
        self._high = _MAX_COUNTED
        self._serial = 0

    def above(self, seen: Ballot) -> Ballot:
        """Return a new ballot above ``seen``.

        Raises:
            ProtocolError: no ballot is left; only a faulty acceptor or client can cause that.
        """
        n = max(self._n, seen.n) + 1
        if n <= _MAX_COUNTED:
            self._n = n
        else:
            n = max(self._high, seen.n) + 1
            if is_last(n - 1):
                raise ProtocolError(f"no ballot is left above {n - 1}, which the acceptors report")
            self._high = n
        return Ballot(n, self._proposer)

    def serial(self) -> int:
        """Return the serial of a new proposal, which makes its id unique."""
        self._serial += 1
        return self._serial
