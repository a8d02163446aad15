"""The acceptors that take part in a change of the members, and how they are asked one by one."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from ..client.client import Client
from ..client.link import Link
from ..errors import Unavailable
from ..identity import Epoch
from ..limits import MAX_COPY_PATIENCE
from ..paxos.messages import AcceptorId, Reply, Request, Status
from ..paxos.quorums import Joint
from ..paxos.requests import to_array
from ..tasks import each_at_once

logger: Final = logging.getLogger(__name__)

_GLANCE: Final = 0.05  # seconds between two looks whether it still makes sense to wait


class EpochOver(Exception):  # noqa: N818 - no error
    """Another client has brought the cluster into a later epoch."""


async def ask(
    client: Client, link: Link, requests: Sequence[Request], epoch: int, in_vain: Callable[[], bool]
) -> Reply | None:
    """Ask one acceptor, and return its reply to the last request.

    Returns:
        None if there is none within the timeout of the client, or once ``in_vain`` says so.

    Raises:
        EpochOver: the acceptor has turned the requests away.
        trio.ClosedResourceError: the client is closed.
    """
    client.begin()
    arrays = [to_array(request, client.cluster.me) for request in requests]
    with (
        client.cluster.asking(link, arrays, epoch) as asked,
        trio.move_on_after(min(client.timeout, MAX_COPY_PATIENCE)),
    ):
        while not asked.answered.is_set() and not in_vain():
            with trio.move_on_after(_GLANCE):
                await asked.answered.wait()
            client.begin()
    if asked.turned_away:
        raise EpochOver
    return asked.last_reply


class Party:
    """Those who have answered everything so far. They are a majority of each list.

    Args:
        client: asks them.
        change: the change.
        links: the links to all its members.
        epoch: the number of the epoch in which they are asked.

    Attributes:
        change, links, epoch: the arguments. Who has missed something is gone from ``links``.
        needed: those without whom nothing goes on, even if the others are a quorum.
    """

    def __init__(
        self, client: Client, change: Epoch, links: dict[AcceptorId, Link], epoch: int
    ) -> None:
        self.change = change
        self.links = links
        self.epoch = epoch
        self.needed: Collection[AcceptorId] = ()
        self._client = client
        self._quorums = Joint(dict(change.members), dict(change.coming), change.number)
        self._gone: list[str] = []  # who has not answered, and why

    @property
    def old(self) -> list[AcceptorId]:
        """Those of them that are members before the change."""
        return [id_ for id_, _ in self.change.members if id_ in self.links]

    @property
    def new(self) -> list[AcceptorId]:
        """Those of them that are members after the change."""
        return [id_ for id_, _ in self.change.coming if id_ in self.links]

    def enter(self, epoch: Epoch) -> None:
        """Let the cluster enter the next epoch. There is no way back, so any quorum will do."""
        self.epoch, self.needed = epoch.number, ()
        self._client.cluster.enter(self._client.cluster.id, epoch)

    async def ask(self, acceptor: AcceptorId, *requests: Request) -> Any:
        """Return the reply of an acceptor to the last request; None: it takes part no longer.

        Raises:
            Unavailable: it does not answer, and the others are not enough.
            EpochOver: it is in a later epoch.
        """
        link = self.links.get(acceptor)
        if link is None:
            return None

        def in_vain() -> bool:
            return link.failed and not link.up and self._can_spare(acceptor)

        reply = await ask(self._client, link, requests, self.epoch, in_vain)
        if reply is None and acceptor in self.links:
            self._gone.append(f"{link.reached}: {link.explain()}")
            if acceptor in self.needed:
                raise Unavailable(f"a newcomer does not answer: {self._gone[-1]}")
            if not self._can_spare(acceptor):
                raise Unavailable(
                    "a quorum of the old members and one of the new must answer: "
                    + "; ".join(self._gone)
                )
            del self.links[acceptor]
            logger.info("going on without %s", self._gone[-1])
        return reply

    def _can_spare(self, acceptor: AcceptorId) -> bool:
        others = self.links.keys() - {acceptor}
        return acceptor not in self.needed and self._quorums.reached(others)

    async def ask_all(self, request: Request) -> dict[AcceptorId, Any]:
        """Ask all at once as :meth:`ask` does, and return the replies of those that remain."""
        asked = [*self.links]
        replies = await each_at_once(lambda acceptor: self.ask(acceptor, request), asked)
        return {who: each for who, each in zip(asked, replies, strict=True) if each is not None}

    async def dismiss(self) -> None:
        """Wait until all have the epoch on disk. Those who were removed say so by turning away."""

        async def dismiss(acceptor: AcceptorId) -> None:
            with suppress(EpochOver):
                await self.ask(acceptor, Status())

        await each_at_once(dismiss, [*self.links])
