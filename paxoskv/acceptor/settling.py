"""Settling: an acceptor finishes versions whose writers seem to be lost, if anybody cares.

An acceptor that has voted soon hears what became of its vote. If it does not, the writer may be
lost. Then nobody who watches the key would be told, and a value there would not expire. So the
acceptor finishes that version itself, like a reader that finds it unfinished. It has nothing to
propose, so perhaps nothing is chosen.

To read the version would not be enough. A vote that is on its way could still make a proposal
chosen after all have looked. Phase 1 rules that out.
"""

from __future__ import annotations

import logging
from itertools import chain
from random import Random
from typing import Final, NoReturn

import trio

from ..client.client import Client, open_client
from ..errors import PaxosKVError, StoreDamaged
from ..limits import DEFAULT_TIMEOUT, MAX_MISSED_KEYS, SETTLE_PAUSE
from ..paxos.messages import Commit, Compacted, Instance
from ..wire.tls import Connect
from .host import Host

logger: Final = logging.getLogger(__name__)

_VOTES: Final = 256  # that are looked at before others are served


async def settle(
    host: Host, rng: Random | None = None, *, encrypt: Connect | None = None
) -> NoReturn:
    """Settle versions, again and again until cancelled. A client is open only while there are some.

    Args:
        host: the acceptor.
        rng: draws the pauses, so that the acceptors do not all begin at once.
        encrypt: encrypts connections to the members; None: they are not encrypted.
    """
    rng = rng or Random()  # noqa: S311 - jitter
    unsettled: dict[str, int] = {}  # keys, each with the version to settle
    while True:
        await trio.sleep(SETTLE_PAUSE * rng.uniform(0.5, 1.0))
        if not host.standing.is_member:
            continue
        try:
            await _look(host, unsettled)
            if unsettled:
                async with (
                    open_client(host.addresses, DEFAULT_TIMEOUT, rng, encrypt=encrypt) as client,
                    trio.open_nursery() as nursery,
                ):
                    for key in unsettled:
                        nursery.start_soon(_settle, host, client, unsettled, key)
        except StoreDamaged:
            raise
        except PaxosKVError as error:
            logger.debug("cannot settle now: %s", error)


async def _look(host: Host, unsettled: dict[str, int]) -> None:
    """Find the versions that are unsettled by now."""
    votes = chain([*unsettled.items()], host.old_votes())
    unsettled.clear()
    for count, (key, ver) in enumerate(votes):
        if count % _VOTES == 0:
            await trio.lowlevel.checkpoint()
        if host.known(key) >= ver or not host.matters(key, ver):
            continue
        if len(unsettled) < MAX_MISSED_KEYS:
            unsettled[key] = ver
        else:
            host.acceptor.missed_unnamed = True  # catching up goes through all keys


async def _settle(host: Host, client: Client, unsettled: dict[str, int], key: str) -> None:
    """Settle a version, and learn what is chosen. If that fails, the version stays unsettled."""
    ver = unsettled[key]
    try:
        decision = await client.settle(key, ver, None)
        if isinstance(decision, Compacted):
            ver, decision, _ = decision
        if decision is not None and host.known(key) < ver:
            await host.learn([Commit(Instance(key, ver), decision.id, decision)])
        del unsettled[key]
    except StoreDamaged:
        raise
    except PaxosKVError as error:
        logger.debug("cannot settle %r now: %s", key, error)
