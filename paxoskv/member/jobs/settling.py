"""Settling: an acceptor finishes versions whose writers seem to have failed, where that matters.

An acceptor that has voted normally learns the outcome soon. If it does not, the writer may have
failed. Watchers of the key would then not be notified, and an ephemeral value would not expire. So
the acceptor finishes that version itself, as a reader would. The acceptor has no value of its own
to propose, so it is possible that nothing is chosen.

Reading the version would not be enough: an Accept that is still in flight could get a proposal
chosen after every acceptor has done its read, and again nobody would learn it. So the acceptor runs
phase 1, whose promises make a quorum refuse that Accept.
"""

from __future__ import annotations

from functools import partial
from itertools import chain
from random import Random
from typing import Final, NoReturn

import trio

from paxoskv._base.logs import BackgroundLogger
from paxoskv.client.client import Client
from paxoskv.errors import ProtocolError, Unavailable, WrongCluster
from paxoskv.limits import MAX_MISSED_KEYS
from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.messages import Commit, Compacted, Instance, Proposal

from ._retry import repeat, skip_if_corrupt, try_each

SETTLE_INTERVAL: Final = 1.0
"""The longest time between two checks for versions that an acceptor has voted on but received no
commit for. It waits for two checks before it settles them itself."""

logger: Final = BackgroundLogger("paxoskv.acceptor.settling")

_VOTES_PER_STEP: Final = 256  # votes to examine before yielding to other tasks


async def settle(host: Host, client: Client, rng: Random) -> NoReturn:
    """Settle unfinished versions periodically, until cancelled.

    Args:
        client: the acceptor's own client.
        rng: the source of jitter, so that the acceptors do not all begin at once.
    """
    unsettled: dict[Instance, None] = {}  # a key may have several unsettled versions

    host.hooks.settle = partial(_settle_for_reader, host, client)

    async def step() -> None:
        if host.membership.is_member:
            await _look(host, unsettled)
            await try_each(partial(_settle, host, client, unsettled), [*unsettled])

    await repeat(step, SETTLE_INTERVAL, "settle unfinished writes", logger, rng)


async def _look(host: Host, unsettled: dict[Instance, None]) -> None:
    """Update ``unsettled`` to the versions whose outcome matters and is still unknown."""
    votes = chain([*unsettled], host.old_votes())
    unsettled.clear()
    for count, (key, ver) in enumerate(votes):
        if count % _VOTES_PER_STEP == 0:
            await trio.lowlevel.checkpoint()
        if host.known(key) >= ver or not host.matters(key, ver):
            continue
        if len(unsettled) < MAX_MISSED_KEYS:
            unsettled[Instance(key, ver)] = None
        else:
            host.acceptor.missed_unknown = True  # too many to track: leave the rest to catch-up


async def _settle_for_reader(host: Host, client: Client, instance: Instance) -> bool:
    """Serve a :class:`.Settle`: learn what is chosen. Return whether certainly nothing is.

    Each request gets a proposer of its own. "Nothing is chosen" from a proposer that began before
    the request could be out of date (R6).
    """
    cluster = client.cluster
    if not cluster.quorums.reached([each for each, link in cluster.links.items() if link.up]):
        return False  # waiting would hold up the reader's other requests
    try:
        decision = await client.settle(*instance, None)
    except (Unavailable, ProtocolError, WrongCluster, trio.ClosedResourceError):
        return False
    if isinstance(decision, Proposal):
        await host.learn([Commit(instance, decision.id, decision)])
    return decision is None


async def _settle(
    host: Host, client: Client, unsettled: dict[Instance, None], instance: Instance
) -> None:
    """Settle a version, and learn what is chosen. Without a quorum, it stays unsettled."""
    key, ver = instance
    with skip_if_corrupt(client, logger, "settle", key):
        decision = await client.settle(key, ver, None)
        if isinstance(decision, Compacted):
            ver, decision = decision.latest, decision.proposal
        if decision is not None and host.known(key) < ver:
            await host.learn([Commit(Instance(key, ver), decision.id, decision)])
    del unsettled[instance]
