"""Checks the frames of limited certificates and of old clients, before anything else sees them.

A frame goes into the journal verbatim, and a replay knows no rights. So a frame passes as a whole
or not at all. The greeting has told the client its rights, so a frame that exceeds them closes the
connection. Commit notices need no check: they name the sender's own frames, and the sender has
proved its id (:func:`.id_from`).
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

import trio

from paxoskv._base.rights import Rights
from paxoskv._base.tasks import map_concurrently
from paxoskv.errors import ProtocolError
from paxoskv.leases import lease_of
from paxoskv.limits import CATCH_UP_CHECK_INTERVAL, KIB
from paxoskv.member.acceptor.answers import Answer
from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.messages import MEMBERS, PURGES, Accept, Instance, Report, Settle, Settled, Vote
from paxoskv.paxos.requests import KIND, READ, SETTLE
from paxoskv.wire.access import allows, denial
from paxoskv.wire.codec import read_request
from paxoskv.wire.epochs import open_notice
from paxoskv.wire.frames import open_requests, requests_payload
from paxoskv.wire.space import adds_data

MAX_OLD_LEASE_BYTES: Final = 64 * KIB
"""A member cannot see which call has written a value. Up to this size, it takes any value that
expires for a lock or a kept value."""

_EPOCH_TIMEOUT: Final = 2 * CATCH_UP_CHECK_INTERVAL
"""For how many seconds a connection waits for the member to learn of an epoch. If the member needs
longer, the client connects again."""


def check(rights: Rights, payload: bytes) -> tuple[bytes, dict[int, Instance]]:
    """Return the frame to answer, and the instances to settle first, by their request's index.

    Raises:
        Denied: the frame exceeds the rights.
        ProtocolError: it is malformed.
    """
    epoch, number, requests, chosen = open_requests(payload)
    to_settle = {}
    for index, request in enumerate(requests):
        has_kind = type(request) is list and request and type(request[KIND]) is int
        if not (has_kind and allows(rights, request)):
            raise denial(rights, request)
        if request[KIND] == SETTLE:
            message = read_request(request, b"")
            assert isinstance(message, Settle)
            to_settle[index] = message.instance
            request[KIND] = READ  # earlier releases could not replay a frame with a Settle
    return (requests_payload(number, requests, chosen, epoch) if to_settle else payload), to_settle


def lacks_space_for(host: Host, sender: bytes, payload: bytes) -> bool:
    """Return whether to refuse a frame of a client before protocol 11, which knows no shortage.

    To Paxos, the refusal is only a lost message. But it closes the connection, which may carry the
    client's renewals too. So no member refuses while the others, up or down, would make a quorum.

    Raises:
        ProtocolError: the frame is malformed.
        StoreError: the disk has failed.
    """
    if not (host.space.is_short and host.hooks.is_cluster_short()):
        return False
    _, _, requests, _ = open_requests(payload)
    return any(
        isinstance(each, Accept) and each.proposal.id.proposer == sender and _adds_data(host, each)
        for each in (read_request(request, sender) for request in requests)
    )


def _adds_data(host: Host, accept: Accept) -> bool:
    (key, ver), value = accept.instance, accept.proposal.value
    if value is None or key in (MEMBERS, PURGES) or ver <= host.top(key):
        return False
    is_lease = lease_of(value) is not None and len(value) <= MAX_OLD_LEASE_BYTES
    seen = host.acceptor.keys.get(key).register(ver - 1).observation if ver else None
    if ver and seen is None:  # this member lags, so assume that the key had such a value before
        seen = accept.proposal
    previous = seen.proposal if isinstance(seen, Vote) else seen
    return adds_data(key, previous, value, is_lease=is_lease)


async def settle(host: Host, instances: dict[int, Instance]) -> set[int]:
    """Settle instances for a client that may lack the right to write their keys.

    Returns:
        The indexes of those for which certainly nothing is chosen. For the others, a proposal is
        chosen, or the outcome is still unknown.
    """
    # Finishing a vote on the membership key would decide a change of the members.
    allowed = {index: each for index, each in instances.items() if each.key != MEMBERS}
    results = await map_concurrently(host.settle, allowed.values())
    return {index for index, is_empty in zip(allowed, results, strict=True) if is_empty}


def report_settled(answer: Answer, empty: Container[int]) -> None:
    """Put the result of :func:`settle` into an answer, unless a proposal was chosen since."""
    answer.replies[:] = [
        (index, Settled(reply.top) if index in empty and type(reply) is Report else reply)
        for index, reply in answer.replies
    ]


async def await_epoch(host: Host, notice: bytes) -> None:
    """Wait until the member has learned from others of the epoch that a limited client announces.

    If the member believed the client's notice, that client could replace the members.

    Raises:
        ProtocolError: the notice is malformed, or no full certificate confirms it in time.
    """
    epoch, _ = open_notice(notice)
    with trio.move_on_after(_EPOCH_TIMEOUT):
        await trio.lowlevel.checkpoint()
        while host.membership.epoch.number < epoch.number:
            await host.epoch_changed()
        return
    raise ProtocolError(f"only a limited certificate has announced epoch {epoch.number}")
