"""A write that is told who has won its dropped version knows its outcome (rule R11).

The other checks allow any write to end with an unknown outcome.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from paxoskv.paxos.appender import Appender
from paxoskv.paxos.messages import AcceptorId, Compacted, ProposalId, Reply
from paxoskv.paxos.operation import Indeterminate, Latest
from paxoskv.paxos.proposer import Proposer
from paxoskv.paxos.round import BatchedCall, Round
from tests.paxos.calls import Client, Exclusive, Put, Update, User
from tests.paxos.rules import Violation
from tests.paxos.setting import DISTRUSTFUL


class Told(NamedTuple):
    """A call that gets a reply with the winner of the version that it proposes for."""

    user: User
    call: BatchedCall
    has_won: bool


def told_of_winners(
    live: Client, round_: Round, acceptor: AcceptorId, replies: Mapping[int, Reply]
) -> list[Told]:
    """Return the calls that a response is about to tell who has won."""
    told = []
    for index, reply in replies.items():
        call = round_.calls[index]
        waits = call.request is round_.requests[index] and acceptor not in round_.responded
        if waits and isinstance(reply, Compacted) and reply.winner and (own := _own(call)):
            told.append(Told(live._user_of(call), call, reply.winner == own))
    return told


def _own(call: BatchedCall) -> ProposalId | None:
    """Return the id that a call proposes; None if it only looks for versions at the moment."""
    match call.operation:
        case None:
            return ProposalId(*call.known[1:3])
        case Appender(_finder=None, _own=own) | Proposer(own=own):
            return own.id
    return None


def check_told(told: Told, acceptors: int) -> None:
    """Check a call after that response. ``acceptors``: how many there were at ballot 0.

    Raises:
        Violation: it has made nothing of the winner.
    """
    user, call, has_won = told
    if has_won:
        may_distrust = isinstance(user.wish, Put | Update | Exclusive) and acceptors in DISTRUSTFUL
        is_known = isinstance(user.result, Latest) or may_distrust
    else:
        has_ended = call.request is None and not isinstance(user.result, Indeterminate)
        is_known = has_ended and call.operation.maybe is None
    if not is_known:
        raise Violation("R11: a write is told who has won, and does not know its outcome")
