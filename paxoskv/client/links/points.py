"""How a client notices that it has outlived a rollback of the members (rule R10).

After a rollback of all members, none has evidence against another. But a client that runs on has
cached versions and frames in flight from the discarded history. So the client is a witness too. A
member tells it how far the journal is on disk, its *point*, and the client shows the latest one in
each hello. A member that lacks this point refuses the client, before it reads any frame.

One such member only counts as down, and its right directory is accepted again. If the others are no
quorum, all calls raise ``WrongCluster``.
"""

from __future__ import annotations

from paxoskv.paxos.messages import AcceptorId


class Points(dict[AcceptorId, bytes]):
    """The payload with the latest point of each acceptor; empty if it has told none."""

    __slots__ = ()

    def __missing__(self, _: AcceptorId) -> bytes:
        return b""

    def note(self, acceptor: AcceptorId, point: bytes) -> None:
        """Keep a point, unless another connection has brought a later one."""
        if point > self[acceptor]:
            self[acceptor] = point
