"""What the observer knows of epochs. It follows ``docs/protocol.md``, and not the code."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from paxoskv._base.identity import ID_BYTES, Epoch
from paxoskv.paxos.messages import FAST, Ballot

from .machines import Machine


def zero(epoch: int) -> Ballot:
    """Return the ballot that "ballot 0" stands for in an epoch. Votes below it are void."""
    return Ballot(2**53 + epoch // 2 * 2**40, bytes(ID_BYTES)) if epoch > 1 else FAST


def stable_epoch(ballot: Ballot) -> int:
    """Return the number of the stable epoch in the era of a ballot."""
    return max(ballot.n - 2**53, 0) // 2**40 * 2


class Epochs(dict[int, Epoch]):
    """The epochs that are chosen, by their numbers.

    Attributes:
        latest: the latest that anybody has told of.
        moves: where tasks wait until an epoch is proposed, or begins.
    """

    latest: Epoch

    def __init__(self) -> None:
        self.moves = trio.lowlevel.ParkingLot()

    def choose(self, change: Epoch) -> None:
        """Take note of a change that is chosen, and of the stable epoch after it."""
        self[change.number] = change
        self[change.number + 1] = Epoch(change.number + 1, change.coming)

    def begin(self, epoch: Epoch) -> None:
        """Take note of an epoch that nobody has told of before."""
        self.latest = self[epoch.number] = epoch
        self.moves.unpark_all()

    def is_quorum(self, machines: Iterable[Machine], stable: int, *, fast: bool = False) -> bool:
        """Return whether these are a quorum of a stable epoch, or a fast one."""
        members = self[stable].all_members
        count = sum(machine.identity.acceptor in members for machine in machines)
        return 4 * count >= 3 * len(members) if fast else 2 * count > len(members)
