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


async def report_peers(host: Host, client: Client, _: Random) -> NoReturn:
    """Log each change in which members the acceptor reaches, until cancelled.

    A link must be down at two checks in a row: a connection that is opened again at once is not
    worth a warning.
    """
    down: list[Link] = []
    reported: dict[Link, str] = {}  # with why the acceptor there is refused; "": nobody answers
    while True:
        await trio.sleep(PEER_CHECK_INTERVAL)
        links = [] if host.standing.is_removed else client.cluster.members()
        before, down = down, [link for link in links if link.failed and not link.up]
        for link in [link for link in reported if link not in down]:
            del reported[link]
            if link in links:
                logger.info("reaches the member at %s again", link.reached)
        for link in down:
            refusal = str(link.refused or "")
            if link in before and reported.get(link) != refusal:
                reported[link] = refusal
                _warn(host, link)
        host.unreachable = [link.acceptor for link in reported if link.acceptor is not None]


def _warn(host: Host, link: Link) -> None:
    if isinstance(link.refused, WrongCluster):
        logger.warning(
            "ignores the acceptor at %s, which is not the member expected there: %s. This one "
            "belongs to cluster %s; check that both serve the right directory",
            link.reached,
            link.refused,
            host.identity.cluster.hex(),
        )
    else:
        logger.warning("cannot reach the member at %s: %s", link.reached, link.explain())
