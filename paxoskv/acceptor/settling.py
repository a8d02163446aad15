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
from functools import partial
from itertools import chain
from random import Random
from typing import Final, NoReturn

import trio

from ..client.client import Client
from ..limits import MAX_MISSED_KEYS, SETTLE_INTERVAL
from ..paxos.messages import Commit, Compacted, Instance
from ._retry import repeat, try_each
from .host import Host

logger: Final = logging.getLogger(__name__)

_VOTES: Final = 256  # that are looked at before others are served


async def settle(host: Host, client: Client, rng: Random) -> NoReturn:
    """Settle versions, again and again until cancelled.

    Args:
        host: the acceptor.
        client: its client.
        rng: draws the jitter, so that the acceptors do not all begin at once.
    """
    unsettled: dict[Instance, None] = {}  # a key may have several

    async def step() -> None:
        if host.membership.is_member:
            await _look(host, unsettled)
            await try_each(partial(_settle, host, client, unsettled), [*unsettled])

    await repeat(step, SETTLE_INTERVAL, "settle unfinished writes", logger, rng)


async def _look(host: Host, unsettled: dict[Instance, None]) -> None:
    """Find the versions that are unsettled by now."""
    votes = chain([*unsettled], host.old_votes())
    unsettled.clear()
    for count, (key, ver) in enumerate(votes):
        if count % _VOTES == 0:
            await trio.lowlevel.checkpoint()
        if host.known(key) >= ver or not host.matters(key, ver):
            continue
        if len(unsettled) < MAX_MISSED_KEYS:
            unsettled[Instance(key, ver)] = None
        else:
            host.acceptor.missed_unknown = True  # catching up goes through all keys


async def _settle(
    host: Host, client: Client, unsettled: dict[Instance, None], instance: Instance
) -> None:
    """Settle a version, and learn what is chosen. If that fails, the version stays unsettled."""
    key, ver = instance
    decision = await client.settle(key, ver, None)
    if isinstance(decision, Compacted):
        ver, decision, _ = decision
    if decision is not None and host.known(key) < ver:
        await host.learn([Commit(Instance(key, ver), decision.id, decision)])
    del unsettled[instance]
