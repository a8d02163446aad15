"""The early Accept: both phases of Paxos in one long round trip and two short ones (rule R4).

Suppose that acceptor A is 1 ms from a client, B is 13 ms away, and C 29 ms. The two phases wait for
B twice, and the fast path waits for C. But once A has promised, and has no vote to report, the
client knows what it would do with such a promise from B: propose its own value. So it tells B now::

    Prepare       A promises                  1 ms
    EarlyAccept   B promises, and votes      13 ms
    Accept        A votes: it is chosen       1 ms

B, the *voter*, takes three steps of the textbook at once: its promise, the proposer's choice, and
its vote. It does so only if that promise is *empty*: B has no vote for this version or a later one.
Otherwise, and for every other acceptor, the request is just the Prepare again. So if B hangs, C
completes phase 1, and no timer is needed.

The proposer knows nothing of this. :func:`receive` hands it the replies that the textbook's
messages would have had.
"""

from __future__ import annotations

from typing import Any

from paxoskv.errors import ProtocolError

from .appender import Appender
from .messages import Accept, AcceptorId, EarlyAccept, Prepare, Promise, Reply, Voted
from .operation import Outcome
from .proposer import Proposer


def is_empty_promise(reply: Reply, ver: int) -> bool:
    """Return whether a reply promises, and shows no vote for this version or a later one.

    A quorum of these leaves the choice free (rule R4), and allows a put to use the version (R7).
    """
    return type(reply) is Promise and reply.top < ver


def meaning(request: EarlyAccept, acceptor: AcceptorId, top: int) -> Prepare | Accept:
    """Return what an early Accept asks of the acceptor with this id and this top."""
    instance, ballot, proposal, voter = request
    if acceptor == voter and top < instance.ver:
        return Accept(instance, ballot, proposal)
    return Prepare(instance, ballot)


def receive(
    writer: Proposer | Appender,
    request: EarlyAccept,
    acceptor: AcceptorId,
    reply: Reply,
    again: bool,
) -> Outcome[Any] | None:
    """Hand a reply to a writer that is still in phase 1; see :meth:`.Operation.receive`."""
    if type(reply) is Voted:
        if acceptor != request.voter:
            raise ProtocolError("an acceptor has voted although it was asked only to promise")
        step = writer.receive(acceptor, Promise(None, request.instance.ver - 1), again)
    else:
        if not again:  # otherwise it may have voted when the request first arrived
            writer.prospects.rule_out_early([acceptor])
        step = writer.receive(acceptor, reply, again)
    if type(step) is not Accept:
        return step
    if step.proposal != request.proposal:
        return writer.ask()  # this ballot has its proposal already (rule R5)
    return (writer.receive(acceptor, reply, again) or step) if type(reply) is Voted else step
