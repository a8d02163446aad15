"""An acceptor keeps track of the members that it cannot reach, for its log and for ``status``."""

from __future__ import annotations

import logging
from random import Random
from typing import Final, NoReturn

import trio

from ..client.client import Client
from ..client.link import Link
from ..errors import WrongCluster
from ..limits import PEER_CHECK_INTERVAL
from .host import Host

logger: Final = logging.getLogger(__name__)

_CHECKS_UNTIL_LOST: Final = 3  # a connection that is opened again at once is not worth a warning


async def report_peers(host: Host, client: Client, _: Random) -> NoReturn:
    """Log each change in which members the acceptor reaches, until cancelled.

    A member counts as lost until it has answered again: one that only greets may still be hung.
    """
    checks: dict[Link, int] = {}  # at how many checks in a row each link had failed
    reported: dict[Link, str] = {}  # with why the acceptor there is refused; "": it is not
    host.unreachable = lambda: [link.acceptor for link in reported if link.acceptor and not link.up]
    while True:
        await trio.sleep(PEER_CHECK_INTERVAL)
        links = [] if host.membership.is_removed else client.cluster.members()
        checks = {link: checks.get(link, 0) + 1 for link in links if link.failed}
        for link in [link for link in reported if link not in checks]:
            del reported[link]
            if link in links:
                logger.info("reaches the member at %s again", link.reached)
        for link, count in checks.items():
            refusal = str(link.refused or "")
            # One that has just greeted gets as long again to answer.
            is_lost = count >= _CHECKS_UNTIL_LOST * (2 if link.up else 1)
            if is_lost and reported.get(link) != refusal:
                reported[link] = refusal
                _warn(host, link)


def _warn(host: Host, link: Link) -> None:
    if isinstance(link.refused, WrongCluster):
        logger.warning(
            "ignores the acceptor at %s, which is not the member expected there: %s. This one "
            "belongs to cluster %s; check that both serve the right directory. If that one is a "
            "newcomer that replaces the member, go on with `paxoskv members`",
            link.reached,
            link.refused,
            host.identity.cluster.hex(),
        )
    else:
        logger.warning("cannot reach the member at %s: %s", link.reached, link.explain())
