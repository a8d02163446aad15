"""A whole cluster in this process, for tests, examples and the demo."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager

import trio

from paxoskv._base.arguments import check_int
from paxoskv._base.copying import UnpicklableCluster
from paxoskv._base.identity import Address, Identity, new_cluster
from paxoskv._base.tasks import Protected, background_nursery
from paxoskv.limits import MAX_ACCEPTORS
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.expiry import expire
from paxoskv.member.jobs.settling import settle
from paxoskv.member.server.listening import closed_at_the_end, listen
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory


class LocalCluster(UnpicklableCluster):
    """Members in this process, which listen on loopback TCP and keep their state in memory.

    Unlike those of ``paxoskv serve``, they do not catch up on writes that they missed. They connect
    to each other, so ``n`` of them use about ``2 * n * n`` file descriptors.

    Attributes:
        addresses: the addresses of all members, running or not, in the form for ``open_kv``.
    """

    def __init__(self, identities: list[Identity], nursery: trio.Nursery) -> None:
        self.addresses = [str(identity.address) for identity in identities]
        self._identities = identities
        self._stores = [Memory() for _ in identities]
        self._running: dict[int, trio.CancelScope] = {}
        self._stopped: dict[int, trio.Event] = {}  # set when an acceptor's latest run has ended
        self._nursery = nursery

    def stop(self, index: int) -> None:
        """Stop a member: its connections break, and new ones are refused.

        Its state is preserved for :meth:`start`.

        Args:
            index: the position of the member in ``addresses``.

        Raises:
            TypeError, ValueError: there is no such member.
            RuntimeError: it is not running.
        """
        self._check(index)
        if index not in self._running:
            raise RuntimeError(f"acceptor {index} does not run")
        self._running.pop(index).cancel()

    async def _stop_and_wait(self, index: int) -> None:
        """Stop a member for a caller in another thread, and wait until it has ended.

        A task that is ready to run takes one more step after it is cancelled. In that step, it
        could answer a request that the caller sends after ``stop`` has returned.
        """
        self.stop(index)
        await self._stopped[index].wait()

    async def start(self, index: int) -> None:
        """Restart a stopped member at the same address.

        Args:
            index: the position of the member in ``addresses``.

        Raises:
            TypeError, ValueError: there is no such member.
            RuntimeError: it is already running.
            OSError: another process has taken the port in the meantime.
        """
        self._check(index)
        if index in self._running:
            raise RuntimeError(f"acceptor {index} runs already")
        await self._stopped[index].wait()  # until then, it may still hold the port
        listeners = await listen(self._identities[index].address)
        await self._serve(index, listeners)

    def _check(self, index: int) -> None:
        check_int(index, "the index of an acceptor", 0, len(self._identities) - 1)

    async def _serve(self, index: int, listeners: list[trio.SocketListener]) -> None:
        self._running[index] = await self._nursery.start(self._run, index, listeners)

    async def _run(
        self,
        index: int,
        listeners: list[trio.SocketListener],
        task_status: trio.TaskStatus[trio.CancelScope],
    ) -> None:
        """Run a member until it is stopped."""
        stopped = self._stopped[index] = trio.Event()
        try:
            with trio.CancelScope() as scope, closed_at_the_end(listeners):
                host = Host(self._identities[index], self._stores[index])
                async with trio.open_nursery() as nursery:
                    await nursery.start(Server(host).serve, listeners)
                    nursery.start_soon(Background(host, [settle, expire]).run)
                    task_status.started(scope)
        finally:
            stopped.set()


def open_local_cluster(n: int = 3) -> AbstractAsyncContextManager[LocalCluster]:
    """Run a cluster of ``n`` members in this process, for the duration of a block.

    An invalid argument raises immediately, before the block is entered.

    Raises:
        TypeError: ``n`` is not an ``int``.
        ValueError: ``n`` is not between 1 and 15.
    """
    count = check_int(n, "the number of acceptors", 1, MAX_ACCEPTORS)
    return Protected(_open_local_cluster(count))


@asynccontextmanager
async def _open_local_cluster(n: int) -> AsyncIterator[LocalCluster]:
    # The members must know all addresses, so bind every port before starting any acceptor.
    with ExitStack() as opened:
        listeners = []
        for _ in range(n):
            listeners.append(await listen(Address("127.0.0.1", 0)))
            opened.enter_context(closed_at_the_end(listeners[-1]))
        addresses = [Address(*each[0].socket.getsockname()) for each in listeners]
        async with background_nursery() as nursery:
            cluster = LocalCluster(new_cluster(addresses), nursery)
            for index, each in enumerate(listeners):
                await cluster._serve(index, each)
            yield cluster
