"""Logs the membership changes of a running acceptor, and ends an acceptor that was removed."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

import trio

from ..acceptor.background import Background
from ..acceptor.host import Host
from ..errors import DirectoryError, StoreError
from ..identity import Epoch, addresses_of

logger: Final = logging.getLogger(f"{__package__}._acceptor")  # all of `serve` logs under one name


async def report_epochs(host: Host, background: Background) -> None:
    """Log the epochs that the acceptor enters, until cancelled.

    One that is removed in a change that it has seen stays, to show clients the way.

    Raises:
        DirectoryError: it was removed while it was away, and the others do not need it.
    """
    if old := host.standing.moved_from:
        logger.warning(
            "the cluster has this acceptor at %s, but its acceptor.toml says %s. Once members have "
            "joined, editing that file does not move an acceptor: restore the address, or replace "
            "the acceptor (`paxoskv join`, then `paxoskv members --add NEW --remove %s`)",
            old,
            host.identity.address,
            old,
        )
    was_there = bool(host.standing.epoch.coming)  # started again in the middle of a change
    gone = trio.Event()

    def report() -> None:
        nonlocal was_there
        standing = host.standing
        if not standing.is_removed:
            was_there = True
            logger.info("the members %s", _describe(standing.epoch))
        elif was_there:
            logger.warning("%s", _removed(standing.epoch))
        else:
            gone.set()

    host.on_enter[report] = None
    if not host.standing.is_removed:
        await gone.wait()
    logger.warning("this acceptor was removed, and ends once a quorum of the members knows that")
    await background.dismissed.wait()
    with suppress(StoreError):  # then it hears of it again
        await host.durable()
    raise DirectoryError(_removed(host.standing.epoch))


def _describe(epoch: Epoch) -> str:
    return (
        f"change to {addresses_of(epoch.coming)}"
        if epoch.coming
        else f"are {addresses_of(epoch.members)}"
    )


def _removed(epoch: Epoch) -> str:
    return (
        f"this acceptor was removed from its cluster, whose members {_describe(epoch)}; it serves "
        "nobody, and its directory can be deleted once `paxoskv members` no longer lists it"
    )
