"""Copies of a snapshot of a client, which run on several hosts at once (rule R5).

A running task cannot be copied. So the clients of all hosts open with the same id, and all but the
first stay idle until the snapshot. They then take over its counters, its cache, the state of its
random generator, and perhaps its lock. Only their kernels differ. No call is in flight at the
snapshot, because nothing can keep the copies of such a call apart.

The copies mostly make the same calls at the same time, which makes collisions likeliest. After a
short life, they all end, and a new client begins. A rival that is no copy contends for the lock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any

import trio

from bench.harness.simulated import replaced
from paxoskv import KV, LeaseLost, LockTimeout, OutcomeLost, Unavailable, leases
from paxoskv._base.identity import ID_BYTES
from paxoskv.client.links import cluster as links
from paxoskv.locks import Acquisition, to_queue
from paxoskv.paxos.messages import Instance
from tests.checkers.chaos.holder import LOCK, LOOKS, Holder
from tests.checkers.chaos.workload import Workload
from tests.checkers.linearizability.history import Event, Operation, Outcome, Recorder
from tests.checkers.linearizability.holds import Hold, check_holds, holds

from .clients import PATIENCE
from .cluster import Cluster
from .network import Network
from .observer import Decided, Observer
from .processes import HERE, Processes, is_copy
from .resets import KEY as COUNTER
from .resets import check_counter

RIVAL = "h1"

KEYS = "hot", "warm"

CALLS = {
    "set": 5, "put": 4, "update": 2, "create": 2, "delete": 2, "propose": 1, "get": 1, "latest": 1,
}  # fmt: skip
"""How often each is called, in proportion. Besides these, ``ADDS`` of all calls are additions."""

ADDS = 0.25

TTL = 1.0

HOLDERS_COPIED, RENEWED, YIELDED = "copied holders", "copies that renewed", "copies that yielded"
"""How often a copy began inside the block of the lock, and whether it then kept the lock."""

_BALLOTS = "_n", "_high", "_leaps", "_serial"


@dataclass
class _Snapshot:
    """What the copies of one client share.

    Attributes:
        seed: decides their calls.
        options: those of their clients.
        taken: is set once the following attributes are.
        memory: that of the original.
        grant: the version that has given it the lock, if it holds that.
    """

    seed: float
    options: dict[str, Any]
    taken: trio.Event = field(default_factory=trio.Event)
    memory: dict[str, Any] = field(default_factory=dict)
    grant: Decided | None = None


class Clones:
    """The hosts of the copies, and of their rival.

    Args:
        rng: draws everything.
        cluster, network, processes, observer: those of the run.
        write: records the events of the calls.
        counts: counts what a run is meant to cover.

    Attributes:
        hosts: the hosts.
    """

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        processes: Processes,
        observer: Observer,
        write: Callable[[Event], object],
        counts: Counter[str],
    ) -> None:
        self._copies = [f"s+{number}" for number in range(rng.choice((2, 2, 3)))]
        self.hosts = [*self._copies, RIVAL]
        self._rng, self._cluster, self._network = rng, cluster, network
        self._processes, self._observer, self._counts = processes, observer, counts
        order = observer.order.__next__
        self._recorders = {host: Recorder(host, order, write) for host in self._copies}
        self._lives = count()
        self._secret = b""  # of the present copies
        self._additions: list[Operation] = []
        self._holds: list[Event] = []
        self._is_calm = False

    def calm(self) -> None:
        """Let one last client be copied. Nothing fails any more, so all its copies must finish."""
        self._is_calm = True

    async def run(self) -> None:
        """Copy one client after the other."""
        new_id = links.new_id
        with replaced(links, "new_id", lambda: self._secret if is_copy(HERE.get()) else new_id()):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._contend)
                while not self._is_calm:
                    with trio.move_on_after(self._rng.uniform(1, 4) + 20 * self._network.farthest):
                        await self._copy_a_client(self._rng.choice((0.5, 5.0)))
                with trio.move_on_after(10 * PATIENCE) as finishing:
                    await self._copy_a_client(PATIENCE)
                if finishing.cancelled_caught:
                    self._observer.violated("the calls of copies did not end")
                nursery.cancel_scope.cancel()

    async def _contend(self) -> None:
        HERE.set(RIVAL)
        rng, skew = Random(self._rng.random()), self._processes.skew(RIVAL)
        async with self._cluster.client(self._cluster.addresses, 5.0, rng) as kv:
            holder = Holder(kv, RIVAL, trio.current_time, skew, self._holds.append)
            while True:
                await trio.sleep(rng.expovariate(1.0))
                await holder.lock(TTL, rng.uniform(0, TTL / 5))

    async def _copy_a_client(self, timeout: float) -> None:
        rng = self._rng
        self._secret = rng.randbytes(ID_BYTES)
        options = {"fast": rng.random() < 0.6, "courtesy": rng.random() < 0.5}
        snapshot = _Snapshot(rng.random(), options | {"timeout": timeout})
        async with trio.open_nursery() as nursery:
            for host in self._copies:
                nursery.start_soon(self._live, host, snapshot)

    async def _live(self, host: str, snapshot: _Snapshot) -> None:
        HERE.set(host)
        rng, jitter = Random(snapshot.seed), Random(snapshot.seed)
        name, recorder = f"{host}.{next(self._lives)}", self._recorders[host]
        workload = Workload(recorder, name, rng, lambda: rng.choice(KEYS), CALLS)
        addresses = self._cluster.addresses
        async with (
            self._cluster.client(addresses, rng=jitter, **snapshot.options) as workload.kv,
            trio.open_nursery() as nursery,
        ):
            if host == self._copies[0]:
                lock = await self._take_snapshot(snapshot, workload, rng)
            else:
                lock = await self._restore(snapshot, workload)
            for each in rng, jitter:
                each.seed(f"{snapshot.seed} after the snapshot")
            if lock is not None:
                nursery.start_soon(self._hold, lock, snapshot.grant)
            for _ in range(rng.choice((1, 1, 3))):
                nursery.start_soon(self._call, workload, rng, rng.choice((2, 8)))

    async def _take_snapshot(
        self, snapshot: _Snapshot, workload: Workload, rng: Random
    ) -> Acquisition | None:
        """Make some calls, and perhaps take the lock, before the snapshot. Return the lock."""
        kv, lock = workload.kv, None
        await self._call(workload, rng, rng.choice((0, 1, 4)))
        if rng.random() < 0.4:
            lock = kv.lock(LOCK, ttl=TTL, wait=TTL).acquisition()
            try:
                held = await lock.acquire()
                ver = held.token - kv._client.cluster.token_base
                snapshot.grant = self._observer.chosen[Instance(LOCK, ver)]
            except (LockTimeout, Unavailable):
                lock = None
        client = kv._client
        snapshot.memory = deepcopy(
            {
                "frames": [next(each) for each in _counters(kv)],
                "ballots": {name: getattr(client._ballots, name) for name in _BALLOTS},
                "points": client.cluster.points,
                "cache": vars(client._version_cache),
                "known": workload._known,
            }
        )
        snapshot.taken.set()
        return lock

    async def _restore(self, snapshot: _Snapshot, workload: Workload) -> Acquisition | None:
        """Give an idle client the memory of a snapshot, perhaps late. Return its lock."""
        kv, client = workload.kv, workload.kv._client
        await client.cluster.known()
        await snapshot.taken.wait()
        await trio.sleep(self._rng.choice((0.0, 0.0, 0.0, 0.5)) * self._rng.random())
        self._network.trace.note(HERE.get(), "is restored from a snapshot")
        memory = deepcopy(snapshot.memory)
        for counter, used in zip(_counters(kv), memory["frames"], strict=True):
            while next(counter) < used:
                pass
        for name, value in memory["ballots"].items():
            setattr(client._ballots, name, value)
        for member, point in memory["points"].items():
            client.cluster.points.note(member, point)
        vars(client._version_cache).update(memory["cache"])
        workload._known = memory["known"]
        return snapshot.grant and self._restore_lock(kv, snapshot.grant)

    def _restore_lock(self, kv: KV, grant: Decided) -> Acquisition | None:
        """Return an acquisition as the original had it, unless its lease is over by now."""
        lease, queue = leases.lease_of(grant.proposal.value), to_queue(grant.proposal.value)
        if leases.now() >= lease.until:
            return None
        lock = kv.lock(LOCK, ttl=TTL).acquisition()
        lock.id, lock.proposed, lock.attempted = queue[0], True, True
        lock.begin()
        lock._agent._ver, lock._agent._queue = grant.instance.ver, queue
        lock.grant_lease(grant.instance.ver, lease)
        self._counts[HOLDERS_COPIED] += 1
        return lock

    async def _hold(self, lock: Acquisition, grant: Decided) -> None:
        """Hold the lock for a while. All copies rely on its first lease, so only renewals count."""
        host, held, hold = HERE.get(), lock._held, None
        shared = leases.lease_of(grant.proposal.value).until
        end = trio.current_time() + self._rng.choice((0.2, 1.0, 1.5)) * TTL
        try:
            while (now := trio.current_time()) < end and not held.lost:
                if held.until > shared:
                    self._counts[RENEWED] += hold is None
                    hold = hold or Hold(LOCK, now, host, held.token, TTL, now, now)
                    hold = hold._replace(seen=now, until=now)
                    self._holds.append(hold._asdict())
                await trio.sleep(TTL / LOOKS / 4)
            self._counts[YIELDED] += lock.id != to_queue(grant.proposal.value)[0]
            with suppress(LeaseLost):
                await lock.release()
        finally:
            lock.abandon()

    async def _call(self, workload: Workload, rng: Random, calls: int) -> None:
        for _ in range(calls):
            await (self._add(workload.kv) if rng.random() < ADDS else workload.step())

    async def _add(self, kv: KV) -> None:
        order = self._observer.order
        call = Operation(HERE.get(), len(self._additions), "add", COUNTER, next(order))
        self._additions.append(call)
        with suppress(Unavailable, OutcomeLost):
            call.val = await kv.add(COUNTER)
            call.ended, call.outcome = next(order), Outcome.OK
            self._counts["added"] += 1

    def check(self) -> Iterator[str]:
        """Yield what is wrong with the additions and the lock. The run checks the other calls."""
        yield from check_counter(self._additions, self._observer)
        yield from check_holds(holds(self._holds))


def _counters(kv: KV) -> tuple[Iterator[int], ...]:
    return kv._client.cluster._frame_numbers, kv._client.cluster._one_way_numbers
