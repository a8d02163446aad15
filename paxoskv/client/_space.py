"""Refuses new data while no quorum has disk space for it; see `paxoskv.member.acceptor.space`.

A call is refused before its proposal is sent, because afterwards only Paxos can tell the outcome
(rule R7). And it first reads from a quorum: a call that would write nothing, such as the ``create``
of a key that exists, must get its usual answer.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import trio

from paxoskv._base.naming import about
from paxoskv._base.tasks import map_concurrently
from paxoskv._primitives.advice import END_SHORTAGE
from paxoskv.errors import NoSpace
from paxoskv.paxos.messages import Instance, Read, Report
from paxoskv.paxos.operation import Done
from paxoskv.paxos.requests import READ

from .links.cluster import Cluster
from .rounds.call import Call
from .turns.contention import Contention

REFUSAL_PAUSE: Final = 0.1
"""Seconds before a call raises ``NoSpace``, so that a loop that retries it does not spin. The call
holds no lock or turn meanwhile, because a deletion might be waiting for it."""

_VOTE_WAIT: Final = 1.0  # seconds for a slow member to say whether it has voted

_IN_DOUBT: Final = (
    "Not every member has answered, so an earlier attempt to set this version may still take "
    "effect: settle the error of that attempt"
)

_IS_UP: Final = attrgetter("up")


def may_lack_space(cluster: Cluster) -> bool:
    """Return whether a member is short, and no quorum is known to have space."""
    return cluster.is_short(_IS_UP)


def demand_space(cluster: Cluster, what: str, *remarks: str) -> None:
    """Raise ``NoSpace``, unless a quorum may have space. Members that are still connecting may.

    Args:
        remarks: further sentences for the message.
    """
    if cluster.is_short(lambda link: link.may_connect):
        short = ", ".join(str(link.reached) for link in cluster.links.values() if link.is_short)
        text = f"no disk space for new data on {short}, so nothing was written; {END_SHORTAGE}"
        if absent := cluster.absent(()):
            text += f". Also, {absent}"
        raise NoSpace(about(what, ". ".join([text, *remarks])))


async def admit_set(shared: Contention, call: Call, ver: int) -> None:
    """Apply :func:`demand_space` to a set, unless the version has votes.

    Such a set may repeat an earlier one, and must then tell what became of it (rule R11). Even a
    single vote may get chosen later, so all members are asked, not only a quorum. If one of
    them stays silent, the error says that it is no verdict on an earlier set.
    """
    cluster = shared.cluster
    with trio.move_on_at(call.deadline.at):  # a new client has not been greeted yet
        await cluster.known_unless(lambda: shared.lifetime.refusal is not None)
    if not may_lack_space(cluster):
        return
    cluster.demand(call.name, call.key, write=True)
    done = await shared.rounds.perform(Call(call.name, (READ, call.key, ver), None, call.deadline))
    if isinstance(done, Done) and done.result is not None:
        return
    read = Read(Instance(call.key, ver))
    patience = _VOTE_WAIT + shared.latency.grace_period(writes=True)
    timeout = max(min(patience, call.deadline.at - trio.current_time()), 0)
    responses = await map_concurrently(
        lambda link: cluster.ask(link, [read], cluster.epoch.number, timeout=timeout),
        [link for link in cluster.links.values() if link.may_connect],
    )
    if any(response.rejected for response in responses):  # the members have just changed
        return
    replies = [reply for response in responses for reply in response.replies.values()]
    if all(type(reply) is Report and reply.voted is None for reply in replies):
        answered = sum(response.answered.is_set() for response in responses)
        demand_space(cluster, call.what, *([_IN_DOUBT] if answered < len(cluster.links) else []))
