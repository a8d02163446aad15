"""The cluster as those who run it see it: its machines, and the addresses that clients get."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import trio

from paxoskv import KV, open_kv
from paxoskv._base.identity import Address, Epoch, Identity, new_cluster

from .disk import Disk
from .machines import Machine
from .network import Network

PORT = 3331

SIZES = 1, 2, 3, 3, 3, 4, 5
"""How many members a run may begin with, unless its work decides."""

KEEP = [1], [1], [3], [8], [1, 3], [2, 8]
"""For a run, the numbers of versions that a member may keep. Few make compaction frequent."""

SLOW_SYNC = 0.001, 0.03
"""The range of seconds that the fsync of a slow disk takes."""


class Cluster:
    """The machines of a run.

    Args:
        seed: decides how many there are at first, and how they behave.
        network: the network that connects them.
        check: is called when an acceptor has opened its disk.
        violated: reports what must not have happened.
        sizes: how many there may be at first.
        has_slow_disks: whether all members, or one of the first, have a ``SLOW_SYNC``.

    Attributes:
        machines: those that are not scrapped, by their names.
        members: the members after the last change that is known to be over.
        keep: how many versions of a key they may keep.
    """

    def __init__(
        self,
        seed: str,
        network: Network,
        check: Callable[[Machine], None],
        violated: Callable[[str], None],
        sizes: Sequence[int] = SIZES,
        *,
        has_slow_disks: bool = False,
    ) -> None:
        self.machines: dict[str, Machine] = {}
        self.members: list[Machine] = []
        self._seed = seed
        self._network = network
        self._checks = check, violated
        rng = Random(f"{seed} cluster")
        self._named = rng.choice(sizes)
        self.keep = rng.choice(KEEP)
        self._sync_time = rng.choice((0.0, 0.001, 0.01))
        least, most = SLOW_SYNC
        self._slow_sync = least * (most / least) ** rng.random() if has_slow_disks else 0.0
        self._only_slow = rng.choice((None, f"a{rng.randint(1, self._named)}"))
        self._clients: dict[trio.CancelScope, tuple[KV, list[str]]] = {}

    @property
    def addresses(self) -> list[str]:
        """Those of the members."""
        return [str(machine.address) for machine in self.members]

    def init(self) -> Epoch:
        """Make the first members, as ``paxoskv init`` does, and return their epoch."""
        identities = new_cluster([Address(f"a{n + 1}", PORT) for n in range(self._named)])
        self.members = [self._make(identity, None) for identity in identities]
        return identities[0].first_epoch

    def join(self, epoch: Epoch, address: Address | None = None) -> Machine:
        """Make a newcomer, as ``paxoskv join`` does: at this address, or else at a new one."""
        self._named += 1
        (alone,) = new_cluster([address or Address(f"a{self._named}", PORT)])
        return self._make(alone._replace(cluster=self.members[0].identity.cluster), epoch)

    def _make(self, identity: Identity, joins: Epoch | None) -> Machine:
        name = identity.address.host
        rng = Random(f"{self._seed} disk of {name}")
        if not self._slow_sync:
            disk = Disk(rng, self._sync_time, joins)
        else:
            sync_time = self._slow_sync if self._only_slow in {None, name} else 0.0002
            self._network.trace.note(name, "has an fsync of", f"{1000 * sync_time:.1f} ms")
            disk = Disk(rng, sync_time, joins, is_steady=True)
        jitter = Random(f"{self._seed} jitter of {name}")
        machine = Machine(identity, self.keep, self._network, disk, jitter, *self._checks)
        self.machines[name] = machine
        return machine

    def scrap(self, machine: Machine, *, power: bool) -> None:
        """End an acceptor for good. ``power``: whether its machine is switched off, too."""
        if self.machines.get(machine.name) is machine:
            del self.machines[machine.name]
            machine.scrap(power=power)

    @asynccontextmanager
    async def client(
        self,
        given: list[str],
        timeout: float,
        rng: Random,
        namespace: str = "",
        **options: Any,
    ) -> AsyncIterator[KV]:
        """Open a client. :meth:`end_lost_clients` may end the block."""
        with trio.CancelScope() as scope:
            async with open_kv(
                given, timeout=timeout, rng=rng, namespace=namespace, **options
            ) as kv:
                self._clients[scope] = kv, given
                try:
                    yield kv
                finally:
                    del self._clients[scope]

    def end_lost_clients(self) -> None:
        """End the clients that know no address of any member. Nobody can show them the way."""
        for scope, (kv, given) in self._clients.items():
            heard = [str(link.addresses[0]) for link in kv._client.cluster.members()]
            if {*given, *heard}.isdisjoint(self.addresses):
                scope.cancel()
