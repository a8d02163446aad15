"""The acceptors of a run, each behind a proxy, and how one of them is replaced."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from paxoskv.identity import Address
from paxoskv.storage.directory import init_cluster

from .machines import Acceptor, Command, ending
from .proxy import Proxy, open_proxy

MAX_TRIES = 20
"""How often a command is tried."""


class Cluster:
    """The acceptors.

    Attributes:
        nursery: lives as long as they do.
        acceptors: the members, and a newcomer that is to replace one.
        addresses: where clients look for them. Both lists are changed in place.
        made: all acceptors that there ever were.
        command: runs ``paxoskv join`` and ``paxoskv members``.
    """

    def __init__(self, scratch: Path, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.acceptors: list[Acceptor] = []
        self.addresses: list[str] = []
        self.made: list[Acceptor] = []
        self.command = Command(scratch / "members.log", nursery)
        self._scratch = scratch

    async def init(self, count: int) -> None:
        """Make the first members, and start them."""
        proxies = [await self._proxy() for _ in range(count)]
        init_cluster(self._scratch / "cluster", [Address(*proxy.address) for proxy in proxies])
        for proxy in proxies:
            await self._start(self._make(proxy))

    async def replace(self, old: Acceptor, *, is_lost: bool) -> None:
        """Replace a member as an operator would. Each command is repeated until it succeeds.

        Args:
            old: the member.
            is_lost: whether it has lost its disk, and the newcomer takes its address. Otherwise
                it stays, to show clients the way.

        Raises:
            RuntimeError: the newcomer did not start, or a command failed as it should not.
        """
        new = self._make(old.proxy if is_lost else await self._proxy())
        await self._insist("join", str(new.directory), new.address)
        if is_lost:
            await old.scrap()
        await self._start(new)
        old.is_leaving = True
        await self._insist("members", "--add", new.address, "--remove", old.address)
        self.acceptors.remove(old)
        self.addresses.remove(old.address)

    async def _insist(self, *args: str) -> None:
        for _ in range(MAX_TRIES):
            if await self.command.run(*args, "--cluster", ",".join(self.addresses)):
                return
        raise RuntimeError(f"paxoskv {args[0]} fails again and again: {self.command.said.decode()}")

    async def _proxy(self) -> Proxy:
        proxy = await open_proxy()
        self.nursery.start_soon(proxy.run)
        return proxy

    def _make(self, proxy: Proxy) -> Acceptor:
        number = len(self.made) + 1
        directory, log = (
            self._scratch / each for each in (f"cluster/{number}", f"acceptor{number}.log")
        )
        self.made.append(Acceptor(directory, proxy, log, self.nursery))
        return self.made[-1]

    async def _start(self, acceptor: Acceptor) -> None:
        await acceptor.start()
        self.acceptors.append(acceptor)
        self.addresses.append(acceptor.address)


@asynccontextmanager
async def open_cluster(scratch: Path, count: int) -> AsyncIterator[Cluster]:
    """Run so many acceptors for the time of the block."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(scratch, nursery)
        async with ending(cluster.made), ending([cluster.command]):
            await cluster.init(count)
            yield cluster
        nursery.cancel_scope.cancel()
