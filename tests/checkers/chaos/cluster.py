"""The acceptors of a run, each behind a proxy, and how one of them is replaced."""

from __future__ import annotations

import re
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory

import trio

from paxoskv import KV, open_kv
from paxoskv._base.identity import Address
from paxoskv.member.storage.creation import init_cluster

from .client import TIMEOUT
from .features import Feature, Features
from .machines import JSON_LOG, PATIENCE, Acceptor, Command, ending, start_all
from .proxy import Proxy, open_proxy
from .regions import Regions
from .strays import Strays
from .tls import Tls
from .volumes import bootstrap

STARTUP = 1.0
"""Seconds within which an acceptor starts on an idle machine."""

MAX_SLOWNESS = 10.0

ROUND_TRIPS = 3
"""By so many of a geography's longest round trips, the timeout of a call grows."""

LATENCIES = 0.002, 0.01, 0.03, 0.03
"""Seconds one way to an acceptor that is not near, if links have latency."""

FAR = 0.006
"""With this latency, even the shortest round trip makes a client count as distant."""


class Cluster:
    """The acceptors.

    Attributes:
        nursery: lives as long as they do.
        acceptors: the members, and a newcomer that is to replace one.
        addresses: where clients look for them. Both lists are changed in place.
        made: all acceptors that there ever were.
        command: runs ``paxoskv join`` and ``paxoskv members``.
        tls: the certificates.
        strays: the other cluster. It has run only if the features include strays.
        regions: where the processes stand, if the features include a geography.
    """

    def __init__(
        self, scratch: Path, count: int, features: Features, seed: int, nursery: trio.Nursery
    ) -> None:
        self.nursery = nursery
        self.acceptors: list[Acceptor] = []
        self.addresses: list[str] = []
        self.made: list[Acceptor] = []
        self.command = Command(scratch / "members.log", nursery)
        rights = Feature.RIGHTS in features
        self.tls = Tls.create(scratch / "tls", rights=rights) if Feature.TLS in features else Tls()
        self.strays = Strays(scratch, self.tls, nursery)
        self.regions = Regions(seed, count) if Feature.GEOGRAPHY in features else None
        self._scratch = scratch
        self._features = features
        self._rng = Random(f"{seed} bootstrap")
        far = Random(f"{seed} latencies").sample(LATENCIES, 2)
        self._latencies: Iterator[float] = cycle([0, *far] if Feature.LATENCY in features else [0])

    @property
    def slowness(self) -> float:
        """How many times slower than an idle one the machine is, judged by the latest starts.

        The run slows down by as much. At full speed, a busy machine would do nothing but time out.
        Distances between regions slow it down too.
        """
        startup = median(acceptor.startup for acceptor in self.acceptors)
        farthest = self.regions.geography.longest if self.regions else 0.0
        return min(max(1.0, startup / STARTUP), MAX_SLOWNESS) + ROUND_TRIPS * farthest / TIMEOUT

    def open_kv(self, timeout: float = PATIENCE) -> AbstractAsyncContextManager[KV]:
        """Open a patient client. No stray may run meanwhile."""
        return open_kv(self.addresses, timeout=timeout, ssl_context=self.tls.context())

    def client_options(self, role: str = "client") -> list[str]:
        """Return the options with which a command reaches the present members."""
        return ["--cluster", ",".join(self.addresses), *self.tls.options(role)]

    async def init(self, count: int) -> None:
        """Make the first members, and start them."""
        proxies = [await self._proxy() for _ in range(count)]
        if Feature.STRAYS in self._features:
            await self.strays.init(proxies)
        if Feature.VOLUMES in self._features:
            self.acceptors += map(self._make, proxies)
            self.addresses += [acceptor.address for acceptor in self.acceptors]
            await start_all(self.acceptors)
            await bootstrap(self.acceptors, self.command, self.client_options(), self._rng)
            return
        init_cluster(self._scratch / "cluster", [Address(*proxy.address) for proxy in proxies])
        await self._start(*map(self._make, proxies))

    async def replace(self, old: Acceptor, *, is_lost: bool, abandons: bool = False) -> None:
        """Replace a member as an operator would. Each command is repeated until it succeeds.

        Args:
            old: the member.
            is_lost: whether it has lost its disk, and the newcomer takes its address. Otherwise
                it stays, to show clients the way.
            abandons: whether a change that has begun is left to the members if the command dies.

        Raises:
            RuntimeError: the newcomer did not start, or a command failed as it should not.
        """
        new = self._make(old.proxy if is_lost else await self._proxy())
        await self._insist("join", str(new.directory), new.address)
        if is_lost:
            await old.scrap()
        await self._start(new)
        old.is_leaving = True
        change = "members", "--add", new.address, "--remove", old.address
        while not await self.command.run(*change, *self.client_options()):
            if abandons and b"has begun" in self.command.said:
                await self._until_added(new)
                break
        self.acceptors.remove(old)
        self.addresses.remove(old.address)

    async def _until_added(self, new: Acceptor) -> None:
        """Wait until half of the acceptors have logged a stable epoch with a new member."""
        entered = re.compile(rf"the members are \S*{re.escape(new.address)}\b")
        while True:
            logs = [each.log.read_text(errors="replace") for each in self.acceptors]
            if 2 * sum(bool(entered.search(log)) for log in logs) >= len(logs):
                return
            await trio.sleep(0.5)

    async def serve_initial_copy(self, member: Acceptor) -> bool:
        """Serve what ``init`` or ``join`` had made for a member. Return whether that is refused.

        The member keeps running. No client is led to the copy, which could vote before any member
        has answered it.
        """
        with TemporaryDirectory(dir=self._scratch) as scratch:
            copy = shutil.copytree(member.initial, Path(scratch, "copy"))
            async with ending([self.command]):
                await self.command.run("serve", str(copy), *member.options)
        return b"has forgotten its votes" in self.command.said

    async def _insist(self, *args: str) -> None:
        options = self.client_options()
        while not await self.command.run(*args, *options):
            pass

    async def _proxy(self) -> Proxy:
        least = FAR if Feature.STANDBYS in self._features else 0.0
        proxy = await open_proxy(max(next(self._latencies), least))
        if self.regions:
            proxy.source, proxy.distances = self.regions.place_member()
        self.nursery.start_soon(proxy.run)
        return proxy

    def _make(self, proxy: Proxy) -> Acceptor:
        number = len(self.made) + 1
        directory, log = (
            self._scratch / each for each in (f"cluster/{number}", f"acceptor{number}.log")
        )
        acceptor = Acceptor(directory, proxy, self.tls, log, self.nursery)
        if Feature.VOLUMES in self._features:
            acceptor.cluster = self.addresses
        if self._features & {Feature.METRICS, Feature.VOLUMES}:
            acceptor.options += ["--metrics", "127.0.0.1:0"]
        if number % 2 == 0:
            acceptor.options.append(JSON_LOG)
        self.made.append(acceptor)
        return acceptor

    async def _start(self, *acceptors: Acceptor) -> None:
        for acceptor in acceptors:
            shutil.copytree(acceptor.directory, acceptor.initial)
        await start_all(acceptors)
        self.acceptors += acceptors
        self.addresses += [acceptor.address for acceptor in acceptors]


@asynccontextmanager
async def open_cluster(
    scratch: Path, count: int, features: Features, seed: int
) -> AsyncIterator[Cluster]:
    """Run so many acceptors for the time of the block."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(scratch, count, features, seed, nursery)
        async with ending(cluster.made), ending(cluster.strays.made), ending([cluster.command]):
            await cluster.init(count)
            yield cluster
        nursery.cancel_scope.cancel()
