"""Logs the membership changes of a running acceptor, and stops an acceptor that was removed."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

import trio

from paxoskv._base.identity import Epoch, Identity, addresses_of
from paxoskv._primitives.advice import REPLACE_MEMBER, WHEN_READY
from paxoskv.errors import DirectoryError, StoreError
from paxoskv.member.acceptor.host import Host

from .background import Background

logger: Final = logging.getLogger("paxoskv.cli._acceptor")  # all of `serve` logs under one name


async def report_epochs(host: Host, background: Background) -> None:
    """Log the epochs that the acceptor enters, until cancelled.

    An acceptor that is removed while it runs stays up, to redirect clients to the members.

    Raises:
        DirectoryError: the acceptor was removed while it was down, and a quorum knows that.
    """
    if old := host.membership.moved_from:
        logger.warning(
            "the cluster has this acceptor at %s, but its acceptor.toml says %s. Once members have "
            "joined, editing that file does not move an acceptor: restore the address, or replace "
            "the acceptor (`paxoskv join`, then `paxoskv members --add NEW --remove %s`)",
            old,
            host.identity.address,
            old,
        )
    witnessed = bool(host.membership.epoch.coming)  # restarted during a reconfiguration
    removed_while_down = trio.Event()
    latest = host.membership.epoch  # a disk failure can take the host back to an earlier one

    def report() -> None:
        nonlocal witnessed, latest
        membership = host.membership
        latest = max(latest, membership.epoch, key=lambda epoch: epoch.number)
        if not membership.is_removed:
            witnessed = True
            logger.info("the members %s", _describe(membership.epoch))
        elif witnessed:
            logger.warning("%s", _removal_message(host.identity, latest))
        else:
            removed_while_down.set()

    host.on_enter[report] = None
    if not host.membership.is_removed:
        await removed_while_down.wait()
    logger.warning("this acceptor was removed, and exits once a quorum of the members knows that")
    await background.removed.wait()
    with suppress(StoreError):  # on failure, it learns of its removal again at the next start
        await host.durable()
    raise DirectoryError(_removal_message(host.identity, latest))


def _describe(epoch: Epoch) -> str:
    return (
        f"change to {addresses_of(epoch.coming)}"
        if epoch.coming
        else f"are {addresses_of(epoch.members)}"
    )


def _removal_message(me: Identity, epoch: Epoch) -> str:
    """Say who has taken the place of a removed acceptor, and how to get a member back there."""
    removal = (
        f"this acceptor, {me.acceptor.hex()}, was removed from its cluster, whose members "
        f"{_describe(epoch)}; it serves no requests"
    )
    successors = [id_ for id_, address in epoch.coming or epoch.members if address == me.address]
    if not successors:
        return (
            f"{removal}. Stop it, and empty its directory, but {WHEN_READY}. To have a member here "
            f"again, then run `paxoskv start`, and `paxoskv members --add {me.address}`"
        )
    return (
        f"{removal}. It was replaced by acceptor {successors[0].hex()}, which started at "
        f"{me.address} on another directory, perhaps while this volume was not mounted. If that "
        f"is the right directory, serve it. Otherwise stop this process, and {REPLACE_MEMBER}"
    )
