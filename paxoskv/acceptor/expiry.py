"""Expiry: the acceptors delete the values that their owners have not renewed in time.

Each acceptor counts the time by itself, so no clocks have to agree. When it is up, the acceptor
proposes a tombstone for exactly the next version, as any client could. If the owner renews the
value at that moment, Paxos decides between the two.
"""

from __future__ import annotations

import logging
from random import Random
from typing import Final, NoReturn

import trio

from ..client.client import Client, open_client
from ..errors import PaxosKVError, StoreDamaged, StoreError
from ..limits import DEFAULT_TIMEOUT, EXPIRY_PAUSE, MAX_EXPIRING, MAX_ROUND_CALLS
from ..paxos.messages import Commit, Compacted, Instance
from ..paxos.operation import to_latest
from ..wire.tls import Connect
from .host import Host

logger: Final = logging.getLogger(__name__)


async def expire(
    host: Host, rng: Random | None = None, *, encrypt: Connect | None = None
) -> NoReturn:
    """Delete what has expired, until cancelled. A client is open only while there is something.

    Args:
        host: the acceptor.
        rng: draws the pauses, so that the acceptors do not all propose at once.
        encrypt: encrypts connections to the members; None: they are not encrypted.
    """
    rng = rng or Random()  # noqa: S311 - jitter
    while True:
        await trio.sleep(EXPIRY_PAUSE * rng.uniform(0.5, 1.5))
        if not host.standing.is_member:
            continue
        try:
            await _look(host)
            names = [*host.expiring.expired()]
            if names:
                rng.shuffle(names)
                async with open_client(
                    host.addresses, DEFAULT_TIMEOUT, rng, encrypt=encrypt
                ) as client:
                    await _delete_all(host, client, names)
        except StoreDamaged:
            raise
        except PaxosKVError as error:
            logger.debug("cannot delete what has expired: %s", error)


async def _look(host: Host) -> None:
    """Look on the disk for values that expire, if some may be there that are not counted yet."""
    expiring = host.expiring
    if expiring.complete or len(expiring) > MAX_EXPIRING // 2:
        return
    expiring.complete = True  # unless there are too many again
    after: str | None = ""
    try:
        while after is not None and expiring is host.expiring:  # else the disk was opened anew
            after = expiring.look(after)
            await trio.lowlevel.checkpoint()  # others are served in between
    except StoreError:
        expiring.complete = False
        raise


async def _delete_all(host: Host, client: Client, names: list[str]) -> None:
    """Delete the values of these keys, as many at a time as share a round."""
    left = iter(names)

    async def delete_some() -> None:
        for name in left:
            if host.expiring.has_expired(name):
                await _delete(host, client, name)

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(names), MAX_ROUND_CALLS)):
            nursery.start_soon(delete_some)


async def _delete(host: Host, client: Client, name: str) -> None:
    """Delete the value of a key, and learn what is chosen for the next version."""
    try:
        ver = host.known(name) + 1
        chosen = await client.decide("delete", name, ver, None)
        if isinstance(chosen, Compacted):
            ver, proposal = chosen.latest, chosen.proposal
        else:
            ver, proposal = to_latest(chosen)
        if host.known(name) < ver:
            await host.learn([Commit(Instance(name, ver), proposal.id, proposal)])
    except StoreDamaged:
        raise
    except PaxosKVError as error:
        logger.debug("cannot delete %r, which has expired: %s", name, error)
