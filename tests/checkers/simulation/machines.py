"""The machines of the cluster: acceptors that start and crash, as ``paxoskv serve`` does."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from random import Random

import trio

from paxoskv._base.identity import Identity
from paxoskv.acceptor import _commits
from paxoskv.acceptor.host import Host
from paxoskv.errors import StoreDamaged, StoreError
from paxoskv.jobs.background import Background
from paxoskv.server.server import Server

from .disk import Disk, Killed
from .network import Network
from .processes import HERE
from .seams import DISK

RESTART = 1.0
"""Seconds after which an acceptor that could not open its disk is started again."""


class Machine:
    """The machine of one acceptor.

    Args:
        identity: the identity of the acceptor.
        keep: how many versions of a key the acceptor may keep. Each start draws one of these.
        network: the network that connects the machine.
        disk: the disk of the machine.
        rng: draws that, and the jitter with which the acceptor catches up.
        check: is called when the acceptor has opened its disk, and has heard nothing yet.

    Attributes:
        address, name: the address of the acceptor, and the name of the machine in the network.
        identity, disk: the arguments.
        host: the acceptor, once it was started.
    """

    host: Host

    def __init__(
        self,
        identity: Identity,
        keep: list[int],
        network: Network,
        disk: Disk,
        rng: Random,
        check: Callable[[Machine], None],
    ) -> None:
        self.address = identity.address
        self.name = identity.address.host
        self.disk = disk
        self._rng = rng
        self.identity = identity
        self._keep = keep
        self._network = network
        self._check = check
        self._scope: trio.CancelScope | None = None
        self._ended = trio.Event()
        self._ended.set()
        self._is_scrapped = False

    def __str__(self) -> str:
        return self.name

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the acceptor, unless it runs, or is scrapped."""
        if self._scope is None:
            await self._ended.wait()
        if self._scope is None and not self._is_scrapped:
            self._network.light(self.name)
            self._network.trace.note(self.name, "starts")
            self._scope = trio.CancelScope()
            self._ended = trio.Event()
            nursery.start_soon(self._live, self._scope)

    def crash(self, *, power: bool) -> None:
        """End the acceptor at once, if it runs.

        Args:
            power: whether the machine loses its power too, so that no client is told.
        """
        if self._scope is not None:
            self._network.trace.note(self.name, "loses its power" if power else "crashes")
            self._network.kill(self.name, power)
            self.disk.crash(power=power)
            self._scope.cancel()
            self._scope = None

    def scrap(self, *, power: bool) -> None:
        """Crash, and never start again."""
        self._is_scrapped = True
        self.crash(power=power)

    async def _live(self, scope: trio.CancelScope) -> None:
        HERE.set(self.name)
        DISK.set(self.disk)
        try:
            with scope:
                while not self.open():  # noqa: ASYNC110
                    await trio.sleep(RESTART)
                if scope.cancel_called:
                    return
                listener = self._network.listen(self.address)
                async with trio.open_nursery() as nursery:
                    await nursery.start(Server(self.host).serve, [listener])
                    background = Background(self.host, rng=self._rng)
                    nursery.start_soon(background.run)
                    if self.host.membership.is_removed:
                        await background.removed.wait()
                        self.crash(power=False)
        except* Killed:
            pass
        finally:
            self._ended.set()

    def check_limits(self, keys: Iterable[str]) -> Iterator[str]:
        """Yield what the acceptor has too much of (rule R12)."""
        pending = self.host._state.answers.commits._pending
        tracked = sum(len(requests) for _, requests in pending.values())
        if tracked * _commits._REQUEST_BYTES > _commits.MAX_UNCOMMITTED_BYTES:
            yield f"{self.name} tracks {tracked} requests"
        for key in keys:
            if (kept := len(self.host.acceptor.keys.get(key).chosen)) > max(self._keep):
                yield f"{self.name} keeps {kept} versions of {key!r}"

    def open(self) -> bool:
        """Open the acceptor, and return whether its disk allowed that."""
        try:
            self.host = Host(self.identity, self.disk, self._rng.choice(self._keep))
        except StoreDamaged:
            raise
        except StoreError as error:
            self._network.trace.note(self.name, "cannot start", error)
            return False
        self._check(self)
        return True
