"""Those who change the members, again and again.

Their clients are killed. They then repeat the change, or leave it to the members.
"""

from __future__ import annotations

import math
from collections import Counter
from random import Random
from typing import NamedTuple

import trio

from paxoskv import ChangeRefused, Unavailable, open_kv

from .cluster import Cluster
from .epochs import Epochs
from .machines import Machine
from .network import Network
from .processes import HERE

CHANGES = "replace", "replace a lost one", "same address", "grow", "shrink", "all new"
"""What may be done. A cluster grows and shrinks by two."""

MOST = 5
"""No more members than these are aimed at."""

MAX_CHANGES = 6
"""Of one run."""


class _Plan(NamedTuple):
    add: list[Machine]
    remove: list[Machine]


class Operators:
    """The hosts on which the members are changed.

    Args:
        rng: draws everything.
        cluster: the cluster.
        network: the network that connects them.
        epochs: knows which members were chosen.
        nursery: where newcomers run.

    Attributes:
        done: how often each of the ``CHANGES`` was made, and how.
        trouble: why the last call has failed.
    """

    hosts = "o1", "o2"

    def __init__(
        self, rng: Random, cluster: Cluster, network: Network, epochs: Epochs, nursery: trio.Nursery
    ) -> None:
        self.done: Counter[str] = Counter()
        self.trouble = ""
        self._rng = rng
        self._cluster = cluster
        self._network = network
        self._epochs = epochs
        self._nursery = nursery

    async def run(self, until: float, rest: float = 0.0) -> None:
        """Begin changes until a time, each after ``rest`` seconds or more. Finish the last one."""
        pause = self._rng.choice((0.03, 0.1, 0.3)) * until
        for _ in range(MAX_CHANGES):
            await trio.sleep(rest + self._rng.uniform(0, 2 * pause))
            await self._change(until)
            if trio.current_time() >= until:
                return

    async def _change(self, until: float) -> None:
        rng, cluster = self._rng, self._cluster
        plans = [self._plan()]
        if rng.random() < 0.3:
            is_same = len(cluster.members) >= MOST or rng.random() < 0.5
            plans.append(plans[0] if is_same else _Plan(self._join(1), []))
            self.done["two at once"] += 1
        all_members = dict.fromkeys(cluster.members + plans[0].add + plans[-1].add)
        for machine in all_members:
            if machine not in cluster.members:
                await machine.start(self._nursery)
        async with trio.open_nursery() as nursery:
            for host, plan in zip(self.hosts, plans, strict=False):
                nursery.start_soon(self._insist, host, plan, _addresses([*all_members]), until)
        cluster.members = [each for each in all_members if each not in plans[0].remove]
        epoch = self._epochs.latest
        wanted = {each.identity.acceptor for each in cluster.members}
        assert epoch.all_members.keys() == wanted, f"the change has led to {epoch}"
        assert not epoch.coming, "the change is not over"
        stay = cluster.members if rng.random() < 0.5 else all_members
        for machine in [each for each in cluster.machines.values() if each not in stay]:
            cluster.scrap(machine, power=rng.random() < 0.5)

    def _plan(self) -> _Plan:
        rng, cluster = self._rng, self._cluster
        members = rng.sample(cluster.members, len(cluster.members))
        possible = dict.fromkeys(("replace a lost one", "same address", "shrink"), len(members) > 2)
        possible["grow"] = len(members) + 2 <= MOST
        kind = rng.choice([each for each in CHANGES if possible.get(each, True)])
        self.done[kind] += 1
        if kind in {"replace a lost one", "same address"}:
            cluster.scrap(members[0], power=rng.random() < 0.5)
        match kind:
            case "same address":
                return _Plan([cluster.join(self._epochs.latest, members[0].address)], members[:1])
            case "grow":
                return _Plan(self._join(2), [])
            case "shrink":
                return _Plan([], members[:2])
            case "all new":
                return _Plan(self._join(rng.choice((1, 3, 3))), members)
        return _Plan(self._join(1), members[:1])

    def _join(self, count: int) -> list[Machine]:
        return [self._cluster.join(self._epochs.latest) for _ in range(count)]

    async def _insist(self, host: str, plan: _Plan, given: list[str], until: float) -> None:
        """Ask for a change until it is made. Up to a time, clients are hasty, or are killed."""
        HERE.set(host)
        rng, note = self._rng, self._network.trace.note
        add, remove = map(_addresses, plan)
        while True:
            is_wild = trio.current_time() < until
            timeout = rng.choice((0.2, 1.0, 5.0)) if is_wild else 5.0
            note(host, "changes the members", f"adds {add}, removes {remove}")
            async with (
                trio.open_nursery() as life,
                open_kv(given, timeout=timeout, rng=Random(rng.random())) as kv,
            ):
                if is_wild and rng.random() < 0.4:
                    life.start_soon(self._kill, host, life.cancel_scope)
                try:
                    note(host, "has changed them", await kv.change_members(add=add, remove=remove))
                    plan = _Plan([], [])
                except (ChangeRefused, Unavailable) as error:
                    self.trouble = str(error)
                    note(host, "cannot change them", error)
                life.cancel_scope.cancel()
            if not any(plan):
                return
            if is_wild and rng.random() < 0.5:
                await self._abandon(host)
            await trio.sleep(rng.choice((0.05, 0.05, 1.0)))

    async def _abandon(self, host: str) -> None:
        """If a change is chosen and not over, do nothing until others have finished it."""
        last = max(self._epochs)
        if self._epochs.latest.number < last:
            self.trouble = "it was abandoned"
            self._network.trace.note(host, "abandons the change")
            while self._epochs.latest.number < last:
                await self._epochs.moves.park()
            self.done["abandoned"] += 1

    async def _kill(self, host: str, life: trio.CancelScope) -> None:
        """Kill a client, mostly just when it has proposed or begun an epoch, or a little later."""
        rng = self._rng
        for _ in range(rng.choice((0, 1, 2, 3))):
            await self._epochs.moves.park()
        await trio.sleep(self._network.latency() * math.exp(rng.uniform(-1, 3)))
        self._network.trace.note(host, "is killed")
        self._network.kill(host, power=rng.random() < 0.5)
        self._network.light(host)
        self.done["repeated"] += 1
        life.cancel()


def _addresses(machines: list[Machine]) -> list[str]:
    return [str(machine.address) for machine in machines]
