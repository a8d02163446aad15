"""How a client notices that it has outlived a rollback of the members (rule R10).

After a rollback of all members, none has evidence against another. But a client that runs on has
cached versions and frames in flight from the discarded history. So the client is a witness too. A
member tells it how far the journal is on disk, its *point*, and the client shows the latest one in
each hello. A member that lacks this point refuses the client, before it reads any frame.

One such member only counts as down. If the others are no quorum, all calls raise ``WrongCluster``.
The right directory is accepted again, unless the client has met a snapshot with the machine's
memory: it could not tell those two apart.

A client notices nothing if such snapshots have outgrown its points, and have also restarted or met
many thousands of other clients, before it reconnects.
"""

from __future__ import annotations

from paxoskv.paxos.messages import AcceptorId


class Points(dict[AcceptorId, bytes]):
    """The payload with the latest point of each acceptor; empty if it has told none.

    Attributes:
        is_witness: whether to keep any. A member's own client does not: attestations expose old
            copies to that member, and it must accept a right directory without a restart.
    """

    is_witness = True

    def __missing__(self, _: AcceptorId) -> bytes:
        return b""

    def note(self, acceptor: AcceptorId, point: bytes) -> None:
        """Keep a point, unless another connection has brought a later one."""
        if self.is_witness and point > self[acceptor]:
            self[acceptor] = point
