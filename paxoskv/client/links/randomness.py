"""What keeps the copies of a client apart (rule R5).

Lambda SnapStart, CRIU and cloned machines make copies of a snapshot of a process. These share the
client's id, its counters and all else that is in memory. A copy may propose before it can notice
that, and must then resend under the same id, or an ordinary reconnect would write twice. So each of
the three things that agreement needs to be unique gets new bits from the kernel, whenever it is
made: the serial of a proposal, the id in a ballot, and the number that a commit notice names.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

from paxoskv.limits import FIRST_ONE_WAY, ID_BYTES
from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import Ballot
from paxoskv.paxos.pairs import THREE
from paxoskv.paxos.requests import CLIENT_PART

_SERIALS: Final = 2**62  # this leaves room for the step to a pair, below `MAX_BALLOT`
_COUNTED: Final = 2**16
_RANDOM_NUMBERS: Final = FIRST_ONE_WAY // 2 // _COUNTED  # 35 bits


class RandomBallots(Ballots):
    """The ballots and serials of a client whose process may be copied.

    Attributes:
        left_out: the index, among the sorted members, of the one that new serials leave out of the
            next version's pair (:mod:`.pairs`); None: any serial will do.
    """

    __slots__ = ("left_out",)

    def __init__(self, proposer: bytes, step: Callable[[], int]) -> None:
        super().__init__(proposer, step)
        self.left_out: int | None = None

    def _ballot(self, n: int) -> Ballot:
        return Ballot(n, self.proposer[:CLIENT_PART] + os.urandom(ID_BYTES - CLIENT_PART))

    def serial(self) -> int:
        """Return the serial of a new proposal: 62 random bits, which make its id unique."""
        serial = 1 + int.from_bytes(os.urandom(8)) % _SERIALS
        return serial if self.left_out is None else serial + (self.left_out - serial) % THREE


def random_number(count: int) -> int:
    """Return the number for a frame with an Accept, given the next one from the client's counter.

    With equal numbers, a member would take one copy's commit notice for the frame of another. The
    last 16 bits still count, so that a client's own recent frames differ for certain. No counter
    gets as high as the result.
    """
    random = int.from_bytes(os.urandom(5)) % _RANDOM_NUMBERS
    return FIRST_ONE_WAY // 2 + random * _COUNTED + count % _COUNTED
