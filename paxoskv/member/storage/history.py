"""The rule that tells whether a data directory has forgotten something (R10), without I/O.

An old copy of a directory is consistent in itself, so only the other members can expose it. Each
start of an acceptor has a random id, and the directory keeps a history of its starts. A running
acceptor gives the other members *attestations*: "in this start, my journal was on disk up to this
record". They keep the latest one, and show it to the acceptor when it asks.

The acceptor attests only what is on disk. So whatever has crashed, the right directory has every
point that was ever attested. An old copy lacks either a later start, or the last records of the
start during which it was made. Reloading after a disk failure counts as a start.

For example, a directory is copied in start 7, at record 100, and the acceptor goes on to attest
record 150 of that start. If the copy is served later, its start 8 begins at record 100. So its
start 7 ended before record 150, and it is refused, however many records it writes in start 8.

These details, here and in :mod:`paxoskv.member.acceptor.witness`, keep the evidence sound:

- An attestation with a wrong checksum is ignored, so a member with damaged memory stops nobody.
- Only replies count, on a connection to the address in the epoch. So a copy that runs elsewhere
  can neither pass for a member nor accuse one.
- An acceptor issues a new attestation only if its directory has the point that the previous one
  attests. So an old copy cannot overwrite the evidence against it.
- A starting acceptor attests nothing until it answers clients. Otherwise an old copy that was
  started by mistake could attest its own start, and the right directory would then be refused.
"""

from __future__ import annotations

from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple

from paxoskv._base.identity import ID_BYTES, Identity

MAX_STARTS: Final = 256
"""How many starts a history keeps. Of an earlier start, only the journal position is checked."""

_POINT: Final = Struct(f">Q{ID_BYTES}sQ")
_CHECKSUM_BYTES: Final = 16


class Point(NamedTuple):
    """A point in the life of a data directory.

    Attributes:
        start: how many starts the directory has had.
        id: the random id of the last start. Two copies may both reach start 8, but with other ids.
        position: the number of a journal record. The numbers continue from start to start.
    """

    start: int
    id: bytes
    position: int


class History:
    """The points at which the latest starts of an acceptor began.

    Args:
        identity: the identity of the acceptor.
        row: the :attr:`row` that the previous start has stored, or None at the first start.
        id_: the id of the start that begins now.
        position: the number of the last record that the directory has.

    Attributes:
        row: the history with the new start. It must be on disk before anything is attested.
        synced: the number of the last record with requests that is on disk. The caller advances it.
    """

    def __init__(self, identity: Identity, row: bytes | None, id_: bytes, position: int) -> None:
        earlier = [*map(Point._make, _POINT.iter_unpack(row or b""))]
        start = earlier[-1].start + 1 if earlier else 1
        self._starts = [*earlier, Point(start, id_, position)][-MAX_STARTS:]
        self._owner = identity.cluster + identity.acceptor
        self.row = b"".join(_POINT.pack(*each) for each in self._starts)
        self.synced = position

    def attest(self) -> bytes:
        """Return an attestation of the present point. Only this acceptor interprets it."""
        point = _POINT.pack(*self._starts[-1]._replace(position=self.synced))
        return point + self._checksum(point)

    def lacks(self, attestation: bytes) -> bool:
        """Return whether this acceptor issued an attestation, but its directory lacks that point.

        Damaged bytes, or an attestation of another acceptor, prove nothing and yield False.
        """
        data, checksum = attestation[: _POINT.size], attestation[_POINT.size :]
        return checksum == self._checksum(data) and not self._has(Point(*_POINT.unpack(data)))

    def _has(self, point: Point) -> bool:
        if point.start > self._starts[-1].start:
            return False
        if any(each.start == point.start and each.id != point.id for each in self._starts):
            return False
        # A start has ended where the next one began. Records of later starts do not count.
        ends = (each.position for each in self._starts if each.start > point.start)
        return point.position <= next(ends, self.synced)

    def _checksum(self, data: bytes) -> bytes:
        return blake2b(self._owner + data, digest_size=_CHECKSUM_BYTES).digest()
