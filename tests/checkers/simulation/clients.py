"""The clients of a run, which come and go, and call at random."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import product
from random import Random

import trio

from paxoskv import Denied
from paxoskv.limits import TURN_TIME
from paxoskv.member.jobs.settling import SETTLE_INTERVAL
from tests.checkers.chaos.backoffs import draw_backoff
from tests.checkers.chaos.namespaces import through_namespace
from tests.checkers.chaos.workload import CALLS, CALLS_WITH_CREATE, HOT, WRITES, Workload
from tests.checkers.linearizability.history import Event, Recorder

from .cluster import Cluster
from .network import Network
from .processes import HERE
from .refusals import send_nonsense

PATIENCE = 20.0
"""How many seconds a call may take when nothing fails any more."""

AIM = 300
"""About how many calls there are while things fail."""

AT_ONCE = 1, 1, 3, 10, 30
"""How many tasks may begin a call at the same moment."""

CONTENDED = 2
"""How often each client writes the key that all write at the end, at least."""

UNFAIR = 10
"""How many times as often one client may write a key as another one at the same distance."""

TRAVEL = 1.0
"""How many seconds the few round trips may take that make a connection, or settle a version."""

SPREAD = 2 * SETTLE_INTERVAL + TRAVEL
"""How many seconds after the last write all acceptors must know what is chosen. An acceptor that
gets no commit for a vote waits for two of its checks, and only then settles the version itself."""

FAR = TURN_TIME / 5
"""From this latency on, clients get turns of different lengths, and write at different rates."""

STARVED = 15.0
"""Within how many seconds each client must have written the contended key, however far it is."""

DISTANCES = 0.004, 0.01, 0.04
"""Seconds one way for clients that stand by. The nearer the standby is than the holder of the turn,
the longer its Await waits."""

RACE_DISTANCES = (0.0, 0.0, 0.003, 0.03), (0.004, 0.004, 0.01)
"""For a run, the seconds one way between a racing client and a member. With the first, a version
may be dropped before the request for it arrives. The second keeps the clients on the fast path."""

RACE_CALLS = {"put": 4, "update": 2, "set": 4, "latest": 1, "get_ver": 1}

NONSENSE = 0.03
"""How many calls are malformed, if any are."""

COLD = ["cold", "cool", "icy"]
"""Keys that are written so rarely that a lone vote outlasts a change of the members."""

LONER = "c0"
"""The host of the clients that leave such votes."""

RESENDER = "c9"
"""The host of the clients whose answers are lost."""


class Clients:
    """The hosts on which clients run. How they behave is drawn from the seed.

    Args:
        rng: draws everything.
        cluster: the acceptors.
        network: the network that connects the clients.
        clock: gives the times of the calls. They are numbers from a counter, so no two are equal.
        write: records the events of the calls.
        seconds: for how many seconds things fail.
        creates: whether they also call ``create`` and ``get_many``, and may use a namespace.
        stand_by: whether they are far away and write one key without a pause, so that they queue
            and learn each other's versions by Await.
        races: whether they mostly write, at unequal distances from the members. Many take no
            turns, and some never take the fast path.
        refused: whether their rights may shrink, and they send some malformed requests.

    Attributes:
        hosts: the hosts.
        written: how often each host wrote the key that all write at the end.
    """

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        clock: Callable[[], float],
        write: Callable[[Event], object],
        seconds: float,
        *,
        creates: bool = False,
        stand_by: bool = False,
        races: bool = False,
        refused: bool = False,
    ) -> None:
        count = 4 if stand_by else rng.choice((2, 3, 4))
        self.hosts = [f"c{number}" for number in range(1, count + 1)]
        if stand_by:
            network.distances |= {host: rng.choice(DISTANCES) for host in self.hosts}
        if races:
            distances = rng.choice(RACE_DISTANCES)
            for host, member in product(self.hosts, cluster.members):
                network.paths[frozenset((host, member.name))] = rng.choice(distances)
        self._stand_by = stand_by
        self._races = races
        self._refused = refused
        self.written = dict.fromkeys(self.hosts, 0)
        self._rng = rng
        self._cluster = cluster
        self._network = network
        self._pause = seconds / AIM * sum(AT_ONCE) / len(AT_ONCE)  # between two such moments
        self._keys = rng.choice((["g.gaps"], ["hot"], ["g.gaps", "hot"], HOT))
        self._timeout = rng.choice((0.05, 0.5, 2.0, 5.0, 5.0, math.inf)) + network.farthest
        self._life = rng.choice((4.0, 15.0, 100.0))  # how long a client lives on average
        self._tasks = rng.choice((2, 5, 10))  # of one client
        cancelled = rng.choice((0.0, 0.05, 0.2))
        weights = {call: weight * rng.choice((0, 1, 1, 3)) for call, weight in CALLS.items()}
        if not any(weights.values()):
            weights = CALLS
        if races:
            weights, self._keys = RACE_CALLS, rng.choice((["g.gaps"], ["g.gaps", "hot"], ["hot"]))
        if creates:
            added = "create", "delete", "get_many"
            weights = weights | {call: CALLS_WITH_CREATE[call] for call in added}
        self._has_namespace = creates and rng.random() < 0.5
        self._workloads = {
            host: Workload(Recorder(host, clock, write), host, rng, self.key, weights, cancelled)
            for host in [*self.hosts, LONER, *[RESENDER] * races]
        }
        for workload in self._workloads.values():
            workload.denials = (Denied,) if refused else ()
            if races:
                workload.exclusive, workload.gaps = 0.8, ["g.gaps", *COLD]
        self._over = trio.Event()
        self._idle = trio.lowlevel.ParkingLot()  # tasks between two calls
        self._focus = self._keys  # what calls are about at the moment

    def key(self) -> str:
        """Draw the key for a call."""
        return self._rng.choice(self._focus)

    async def run(self) -> None:
        """Let all clients work, until they are told to stop and have ended their calls."""
        async with trio.open_nursery() as nursery:
            for host in self.hosts:
                nursery.start_soon(self._live, host)
            while not self._over.is_set():
                with trio.move_on_after(self._rng.expovariate(1.0) * self._pause):
                    await self._over.wait()
                self._focus = self._rng.choice((self._keys, self._keys[:1], self._keys[:1]))
                self._idle.unpark(count=self._rng.choice(AT_ONCE))
            self._idle.unpark_all()

    async def crowd(self, moments: trio.lowlevel.ParkingLot) -> None:
        """Begin further calls just after these moments, until cancelled."""
        while True:
            await moments.park()
            for _ in range(3):
                self._idle.unpark(count=self._rng.randrange(4))
                await trio.sleep(2 * self._rng.random() * self._network.latency())

    async def leave_votes(self) -> None:
        """Let one client after the other write to only some members and die, until told to stop."""
        rng = self._rng
        while not self._over.is_set():
            members = self._cluster.members
            cut = rng.sample(members, rng.randrange(len(members)))
            await self._write_and_die([(LONER, machine.name) for machine in cut])
            await trio.sleep(rng.random())

    async def lose_answers(self) -> None:
        """Let one client after the other miss answers to a write, and resend it on new connections.

        Meanwhile, others may finish the write, and write so much that its version is dropped.
        """
        rng, network = self._rng, self._network

        async def reconnect(paths: list[tuple[str, str]]) -> None:
            await trio.sleep(rng.choice((0.3, 3.0)) * rng.random())
            for stream in network.streams():
                if stream.host == RESENDER:
                    stream.break_off()
                    stream.lose()
            for path in paths:
                network.unblock(*path)

        while not self._over.is_set():
            key = rng.choice((self.key(), rng.choice(COLD)))
            async with self._open(RESENDER, self._cluster.addresses, 5.0) as workload:
                await workload.make("latest", key)
                members = self._cluster.members
                silent = rng.sample(members, rng.choice((1, len(members))))
                paths = [(machine.name, RESENDER) for machine in silent]
                for path in paths:
                    network.block(*path)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(reconnect, paths)
                    if self._refused:  # the write may share a refused frame
                        nursery.start_soon(send_nonsense, workload.kv._client, "nonsense", rng)
                    await workload.make(rng.choice(WRITES), key)

    async def leave_untold(self) -> None:
        """Let a client write to all members, and die before it has heard that this is chosen."""
        await self._write_and_die([(machine.name, LONER) for machine in self._cluster.members])

    async def _write_and_die(self, blocked: list[tuple[str, str]]) -> None:
        rng, network = self._rng, self._network
        key, timeout = rng.choice(COLD), 20 * (network.fair.latency + network.fair.jitter) + 0.02
        timeout += 10 * network.farthest
        async with self._open(LONER, self._cluster.addresses, timeout) as workload:
            await workload.make(rng.choice(("latest", "history", "get_ver")), key)
            for path in blocked:
                network.block(*path)
            await workload.make(rng.choice(("put", "set")), key)
            network.kill(LONER, power=True)
        network.light(LONER)
        for path in blocked:
            network.unblock(*path)

    def stop(self) -> None:
        """Begin no further calls."""
        self._over.set()

    async def _live(self, host: str) -> None:
        """Run one client after the other. Each is closed at some time, or killed."""
        rng = self._rng
        while not self._over.is_set():
            given = rng.sample(
                self._cluster.addresses, rng.randint(1, len(self._cluster.addresses))
            )
            ends = trio.current_time() + rng.expovariate(1.0) * self._life
            is_killed = rng.random() < 0.5
            with trio.CancelScope() as life:
                async with (
                    self._open(host, given, self._timeout) as workload,
                    trio.open_nursery() as nursery,
                ):
                    closes = math.inf if is_killed else ends
                    for _ in range(self._tasks):
                        nursery.start_soon(self._work, workload, closes)
                    if self._stand_by:
                        nursery.start_soon(self._keep_writing, workload, closes)
                    if is_killed:
                        with trio.move_on_at(ends):
                            await self._over.wait()
                        if not self._over.is_set():
                            self._network.trace.note(host, "is killed")
                            self._network.kill(host)
                            life.cancel()
            with trio.move_on_after(rng.random()):
                await self._over.wait()

    @asynccontextmanager
    async def _open(
        self, host: str, addresses: list[str], timeout: float
    ) -> AsyncIterator[Workload]:
        HERE.set(host)
        workload = self._workloads[host]
        rng = Random(self._rng.random())
        options = {} if self._over.is_set() else self._draw_options(rng)
        async with self._cluster.client(addresses, timeout, rng, **options) as workload.kv:
            if not self._has_namespace or self._rng.random() < 0.3:
                yield workload
                return
            namespace = "g."
            async with self._cluster.client(addresses, 1.0, rng, namespace, **options) as other:
                view = other.with_timeout(timeout)
                workload.kv = through_namespace(workload.kv, view, namespace)
                yield workload

    def _draw_options(self, rng: Random) -> dict[str, object]:
        options = {"backoff": draw_backoff(rng, may_fail=True)}
        if self._races:
            options |= {"fast": rng.random() < 0.75, "courtesy": rng.random() < 0.3}
        return options

    async def _work(self, workload: Workload, ends: float) -> None:
        while not self._over.is_set() and trio.current_time() < ends:
            await self._idle.park()
            if self._over.is_set():
                return
            if self._refused and self._rng.random() < NONSENSE:
                await send_nonsense(workload.kv._client, self.key(), self._rng)
            else:
                await workload.step()

    async def _keep_writing(self, workload: Workload, ends: float) -> None:
        while not self._over.is_set() and trio.current_time() < ends:
            await workload.make(self._rng.choice(WRITES), self._keys[0])

    async def finish(self) -> None:
        """Do what must work when nothing fails any more.

        First, all writes of unknown outcome are settled. Then all clients write the same key until
        each has written it ``CONTENDED`` times. Then one of them looks at everything.
        """
        for workload in self._workloads.values():
            workload.cancelled = 0.0
        for last, hosts in ((self._settle, self._workloads), (self._contend, self.hosts)):
            async with trio.open_nursery() as nursery:
                for host in hosts:
                    nursery.start_soon(last, host)
        async with self._open(self.hosts[0], self._cluster.addresses, PATIENCE) as workload:
            await trio.sleep(TRAVEL)  # a distant acceptor hears nothing until it is connected
            for key in self._keys + COLD:
                for call in ("latest", "put"):
                    await workload.make(call, key)
            await trio.sleep(SPREAD)  # a client that closes does not wait for slow acceptors

    async def _settle(self, host: str) -> None:
        async with self._open(host, self._cluster.addresses, PATIENCE) as workload:
            while workload.open:
                await workload.settle()

    async def _contend(self, host: str) -> None:
        async with self._open(host, self._cluster.addresses, PATIENCE) as workload:
            written, deadline = self.written, trio.current_time() + STARVED
            while min(written[each] for each in self.hosts) < CONTENDED:
                if trio.current_time() > deadline:
                    return
                # The outcome is unknown if the version was dropped meanwhile.
                write = self._rng.choice((workload.put, workload.update))
                written[host] += await write(self._keys[0])
                if self._is_far:  # it still writes faster than a round trip of a distant client
                    await trio.sleep(FAR)

    @property
    def _is_far(self) -> bool:
        network = self._network
        is_uneven = bool(network.distances or network.regions or self._races)
        # A write whose version is dropped asks every member for the winner, also a slow one.
        has_slow_member = len({each.disk.usual_sync_time for each in self._cluster.members}) > 1
        return network.fair.latency >= FAR or is_uneven or has_slow_member

    @property
    def has_starved(self) -> bool:
        """Whether a client has not had its share of the key that all write at the end."""
        written = self.written.values()
        return min(written) < CONTENDED or (max(written) > UNFAIR * CONTENDED and not self._is_far)
