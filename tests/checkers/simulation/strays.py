"""Acceptors of another cluster, which answer at the addresses of members (rule R10).

That cluster was made with the same addresses, and has used the same keys. Only acceptors are led
to a stray one: a new client that is given its address alone is right to adopt its cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import count
from random import Random

import trio

from paxoskv._base.identity import Address, Identity, new_cluster, new_id
from paxoskv.leases import leased
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs.background import Background
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from tests.checkers.chaos.holder import LOCK
from tests.checkers.chaos.workload import HOT

from .machines import Machine
from .network import PORTS, Network, Stream
from .processes import HERE


class Strays:
    """Starts stray acceptors, and checks that the two clusters ask nothing of each other.

    Args:
        rng: draws what they hold, and their jitter.
        network: the network.
        machines: the machines of the real cluster, by their names.
        violated: reports what must not have happened.
    """

    def __init__(
        self,
        rng: Random,
        network: Network,
        machines: Mapping[str, Machine],
        violated: Callable[[str], None],
    ) -> None:
        self._rng = rng
        self._network = network
        self._machines = machines
        self._violated = violated
        self._names = (f"stray{number}" for number in count(1))
        self._hosts: set[str] = set()
        self._greeted: set[Stream] = set()

    def start(self, places: Iterable[Machine], nursery: trio.Nursery) -> Callable[[], None]:
        """Let strays answer in place of these machines. Return what ends them."""
        addresses = [*dict.fromkeys(machine.address for machine in self._machines.values())]
        others = {each.address: each for each in new_cluster(addresses)}
        running = {machine.address: next(self._names) for machine in places}
        values = [self._old_value(key) for key in [*HOT, LOCK]]
        scope = trio.CancelScope()
        self._hosts.update(running.values())
        detours = {
            (source, address): Address(name, address.port)
            for source in [*self._machines, *running.values()]
            for address, name in running.items()
        }
        self._network.detours |= detours

        async def run() -> None:
            with scope:
                async with trio.open_nursery() as strays:
                    for address, name in running.items():
                        strays.start_soon(self._live, name, others[address], values)

        def end() -> None:
            scope.cancel()
            for route in detours:
                self._network.detours.pop(route, None)
            for name in running.values():
                self._network.kill(name)

        nursery.start_soon(run)
        return end

    async def _live(self, name: str, identity: Identity, values: list[Commit]) -> None:
        HERE.set(name)
        host = Host(identity, Memory())
        await host.learn(values)
        listener = self._network.listen(Address(name, identity.address.port))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Server(host).serve, [listener])
            nursery.start_soon(Background(host, rng=self._rng).run)

    def _old_value(self, key: str) -> Commit:
        value = leased(encode_value(["of another cluster"]), self._rng.choice((0.1, None)))
        proposal = Proposal(ProposalId(new_id(), 1), value)
        return Commit(Instance(key, self._rng.randrange(30)), proposal.id, proposal)

    def intercept(self, end: Stream) -> bool:
        """Check an end of a connection that sends. Return whether a stray is at either end."""
        here, there = end.host in self._hosts, end.peer_host in self._hosts
        if here != there and end.port > PORTS:
            if end in self._greeted:
                self._violated(f"{end.host} asks {end.peer_host}, which is of another cluster")
            self._greeted.add(end)
        return here or there
