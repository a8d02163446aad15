"""The local cluster of ``sync`` and ``aio``.

Most programs are only clients, and should not pay for importing a member. So this module imports
:mod:`paxoskv.member.local` only when a cluster starts, and repeats the docstrings that users see.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

from paxoskv._base.copying import UnpicklableCluster

from .portal import Portal
from .proxies import Proxy

if TYPE_CHECKING:
    from paxoskv.member.local import LocalCluster


class ClusterProxy(UnpicklableCluster, Proxy["LocalCluster"]):
    """An in-process cluster. It keeps serving at interpreter exit, while clients close."""

    def __init__(self, n: int = 3) -> None:
        super().__init__(Portal(open_local_cluster(n), ends_at_exit=False))

    @property
    def addresses(self) -> list[str]:
        """The addresses of all members, running or not, as ``open_kv`` takes them."""
        return self._inner.addresses

    @staticmethod
    async def _start(cluster: LocalCluster, index: int) -> None:
        """Restart a stopped member at the same address.

        Args:
            index: the position of the member in ``addresses``.

        Raises:
            TypeError, ValueError: there is no such member.
            RuntimeError: it is already running.
            OSError: another process has taken the port in the meantime.
        """
        await cluster.start(index)

    @staticmethod
    async def _stop(cluster: LocalCluster, index: int) -> None:
        """Stop a member: its connections break, and new ones are refused.

        Its state is preserved for :meth:`start`.

        Args:
            index: the position of the member in ``addresses``.

        Raises:
            TypeError, ValueError: there is no such member.
            RuntimeError: it is not running.
        """
        await cluster._stop_and_wait(index)


def open_local_cluster(n: int) -> AbstractAsyncContextManager[LocalCluster]:
    """Run a cluster of ``n`` members in this process, for the duration of a block.

    An invalid argument raises immediately, before the block is entered.

    Raises:
        TypeError: ``n`` is not an ``int``.
        ValueError: ``n`` is not between 1 and 15.
    """
    from paxoskv.member import local

    return local.open_local_cluster(n)
