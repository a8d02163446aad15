"""Another cluster, which once ran at the same addresses, and whose acceptors come back."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from paxoskv import open_kv
from paxoskv._base.identity import Address
from paxoskv.member.storage.creation import init_cluster

from .keys import FOREIGN, LOCK, PERMANENT
from .machines import PATIENCE, Acceptor, ending, start_all
from .proxy import Proxy
from .tls import Tls
from .workload import HOT

AHEAD = 10**6
"""A version above all that the cluster under test reaches, so that a mix-up hides its values."""

SHARED = [f"{PERMANENT}shared.{number}" for number in range(4)]
"""Keys that both clusters have. In the cluster under test, they stay at version 0."""


class Strays:
    """The other cluster. It has the same certificates, and the same key names.

    Attributes:
        made: all of its acceptors that have run.
        ttl: of its values, in seconds. An acceptor counts it anew when it starts.
    """

    def __init__(self, scratch: Path, tls: Tls, nursery: trio.Nursery) -> None:
        self.made: list[Acceptor] = []
        self.ttl = 1.0
        self._scratch = scratch
        self._tls = tls
        self._nursery = nursery
        self._proxies: list[Proxy] = []

    async def init(self, proxies: Sequence[Proxy]) -> None:
        """Run the cluster behind these proxies, and kill it before its values expire."""
        self._proxies = [*proxies]
        addresses = [Address(*proxy.address) for proxy in proxies]
        directories = init_cluster(self._scratch / "other", addresses)
        acceptors = [*map(self._make, directories, proxies)]
        async with ending(acceptors):
            await start_all(acceptors)
            self.ttl = max(self.ttl, acceptors[0].startup / 2)  # the machine may be busy
            context = self._tls.context()
            async with open_kv(map(str, addresses), timeout=PATIENCE, ssl_context=context) as kv:
                for key in [*SHARED[:2], *HOT[:2]]:
                    await kv.set(key, AHEAD, [FOREIGN])
                async with trio.open_nursery() as nursery:
                    for key in [*SHARED[2:], *HOT[2:], LOCK]:
                        ver = 0 if key in SHARED else AHEAD
                        nursery.start_soon(partial(kv.set, key, ver, [FOREIGN], ttl=self.ttl))
                # Only a chosen value expires. That it is chosen goes to disk with a later write.
                for _ in range(2):
                    await kv.put(f"{PERMANENT}other", [FOREIGN])

    @asynccontextmanager
    async def behind(self, proxies: Sequence[Proxy]) -> AsyncIterator[None]:
        """Run its acceptors behind these proxies, from copies of their old directories.

        Raises:
            RuntimeError: one did not start.
        """
        # Each takes its old address if that is among these, and else that of a later member.
        spare = [each for each in self._proxies if each not in proxies]
        acceptors = []
        for proxy in proxies:
            number = self._proxies.index(proxy if proxy in self._proxies else spare.pop()) + 1
            copy = self._scratch / f"stray{len(self.made) + 1}"
            await trio.to_thread.run_sync(shutil.copytree, self._scratch / f"other/{number}", copy)
            acceptors.append(self._make(copy, proxy))
        async with ending(acceptors):
            await start_all(acceptors)
            yield
        for acceptor in acceptors:
            shutil.rmtree(acceptor.directory)

    def _make(self, directory: Path, proxy: Proxy) -> Acceptor:
        log = self._scratch / f"stray{len(self.made) + 1}.log"
        self.made.append(Acceptor(directory, proxy, self._tls, log, self._nursery))
        return self.made[-1]
