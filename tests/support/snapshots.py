"""Snapshots of members and of clients, in the network in memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from copy import deepcopy
from functools import partial
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import trio

from paxoskv import KV, PaxosKVError, open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv.member.jobs.attestation import Attestation
from paxoskv.member.storage.history import History
from tests.client.together import together
from tests.member.acceptor.serving import SlowDisk

from .network import SITE, Member, Network, in_memory

ATTESTED = 2.5
"""After so many seconds, the members have stored how far the others have got."""


@contextmanager
def at_site(name: str) -> Iterator[None]:
    """Let the connections of a block, and of the tasks that it starts, come from a site."""
    token = SITE.set(name)
    try:
        yield
    finally:
        SITE.reset(token)


class Snapshot(NamedTuple):
    """A member's disk, and the part of its memory that a start would not rebuild."""

    disk: SlowDisk
    history: History


class Machines:
    """Members with disks, which are called a, b, c and so on. Each runs at the site of its name.

    Attributes:
        addresses: those of all members.
        members: the latest process of each member that has run.
        disks: the disk of each member.
        places: for a member that is to start at another one's address, the name of that one.
        refused: the members that have stopped because they are old copies.
    """

    def __init__(self, network: Network, nursery: trio.Nursery, names: str) -> None:
        identities = new_cluster([Address(name, 1) for name in names])
        self.identities = dict(zip(names, identities, strict=True))
        self.addresses = [str(each.address) for each in identities]
        self.members: dict[str, Member] = {}
        self.disks = {name: SlowDisk() for name in names}
        self.places: dict[str, str] = {}
        self.refused: set[str] = set()
        self._network, self._nursery = network, nursery
        self._scopes: dict[str, trio.CancelScope] = {}

    def client(self, timeout: float = 10) -> Any:
        """Open a client of the cluster."""
        return open_kv(self.addresses, timeout=timeout)

    def start(self, names: str, memory: History | None = None) -> None:
        """Start members on their disks. With its ``memory``, one goes on in an earlier start."""
        for name in names:
            with ExitStack() as stack, at_site(name):
                if memory is not None:
                    made = "paxoskv.member.acceptor._recovery.History"
                    stack.enter_context(patch(made, return_value=memory))
                at = Address(self.places.get(name, name), 1)
                member = self._network.run(self.identities[name], at=at, storage=self.disks[name])
                attestation = Attestation(member.host, Random(name))
                if memory is not None:
                    member.host.gate.open()
                scope = self._scopes[name] = trio.CancelScope()
                self.members[name] = member
                self._nursery.start_soon(self._run, name, member, attestation, scope)

    async def _run(
        self, name: str, member: Member, attestation: Attestation, scope: trio.CancelScope
    ) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(member.host.run_maintenance)
                await attestation.run()
                self.refused.add(name)
                self.crash(name)

    def crash(self, names: str) -> None:
        """End members at once. Their disks keep what was synced."""
        for name in names:
            self.members[name].stop()
            self._scopes[name].cancel()
            self.disks[name] = deepcopy(self.disks[name])  # its last steps must not reach this one
            self.disks[name].crash(power=True)

    def snapshot(self, names: str) -> dict[str, Snapshot]:
        """Copy members at one moment."""
        return {
            name: deepcopy(Snapshot(self.disks[name], self.members[name].host.witness.history))
            for name in names
        }

    def revert(self, snapshots: dict[str, Snapshot], *, with_memory: bool = False) -> None:
        """Run members that are down from their snapshots."""
        for name, (disk, history) in deepcopy(snapshots).items():
            self.disks[name] = disk
            self.start(name, history if with_memory else None)


@asynccontextmanager
async def machines(names: str = "abc") -> AsyncIterator[Machines]:
    """Run members that know of each other's start."""
    with patch("paxoskv.member.storage.journal.MAX_RECORD_BYTES", 2**14), SlowDisk().used():
        async with in_memory() as network, trio.open_nursery() as nursery:
            cluster = Machines(network, nursery, names)
            cluster.start(names)
            await trio.sleep(ATTESTED)
            yield cluster
            nursery.cancel_scope.cancel()


@contextmanager
def replayed_randomness() -> Iterator[None]:
    """Let the kernel give the same bytes in each such block."""
    draw = Random("before the snapshot").randbytes
    with patch("os.urandom", draw), patch("random._urandom", draw):
        yield


class Copies(dict[str, KV]):
    """The copies of a client, by their sites "one" and "two"."""

    async def call(self, site: str, call: Callable[[KV], Awaitable[Any]]) -> Any:
        """Make a call in one copy. Return its result, or its error."""
        with at_site(site):
            try:
                return await call(self[site])
            except PaxosKVError as error:
                return error

    async def race(self, call: Callable[[KV], Awaitable[Any]]) -> list[Any]:
        """Make a call in both copies at once. Return their results or errors."""
        return await together(*[partial(self.call, site, call) for site in self])


@asynccontextmanager
async def copies(
    members: list[Member], before: Callable[[KV], Awaitable[object]] | None = None
) -> AsyncIterator[Copies]:
    """Open two clients that are alike, because they have done the same with the same random bytes.

    Args:
        members: their cluster.
        before: what each does before the snapshot, after a read.
    """
    async with AsyncExitStack() as stack:
        made, addresses = Copies(), [each.address for each in members]
        for site in "one", "two":
            with at_site(site), replayed_randomness():
                kv = made[site] = await stack.enter_async_context(open_kv(addresses))
                await kv.get("settings")
                await trio.sleep(0.1)
                if before is not None:
                    await before(kv)
        assert len({kv._client.cluster.me for kv in made.values()}) == 1
        yield made
