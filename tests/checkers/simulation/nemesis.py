"""The nemesis, which makes things fail for a while, and mends them at the end."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random

import trio

from bench.harness.simulated import Clock
from paxoskv.paxos.eras import ballots_of
from paxoskv.paxos.requests import PREPARE
from paxoskv.wire.epochs import encode_notice
from paxoskv.wire.frames import encode_requests
from paxoskv.wire.greeting import encode_hello

from .machines import Machine
from .network import Network
from .processes import Processes
from .strays import Strays

Mend = Callable[[], None]

STRANGER = "another client.."
"""A host with a client that breaks the protocol. Its id and its key have the same name."""


FAULTS = (
    "kill", "kill", "power cut", "power cut", "partition", "one way", "freeze", "lost connections",
    "stall", "slow disk", "full disk", "failing disk", "bad weather", "clock jump", "nonsense",
    "stop", "silent drop", "stray", "slow compaction", "failing resolver", "move",
    "damaged attestations", "short of space",
)  # fmt: skip
"""What may happen. What is named twice is twice as likely."""


class Nemesis:
    """Causes faults that are drawn from the seed. Several may last at the same time.

    It also draws which kinds of faults there are in a run, and how often they come. Some bugs show
    only if most things work.

    Args:
        clock: the clock of the world.
        rng: draws everything.
        network: the network, whose paths, connections and latencies fail.
        machines: the machines, which crash, and whose disks fail. They may come and go.
        clients: returns the hosts of the clients, which may be cut off as well.
        processes: stops acceptors and clients.
        strays: starts acceptors of another cluster.
        nursery: where acceptors run that are started again.
        faults: which of the ``FAULTS`` there are; None: the seed decides.
        is_rare: whether to leave times without any fault.
    """

    def __init__(
        self,
        clock: Clock,
        rng: Random,
        network: Network,
        machines: Mapping[str, Machine],
        clients: Callable[[], list[str]],
        processes: Processes,
        strays: Strays,
        nursery: trio.Nursery,
        faults: Sequence[str] | None = None,
        *,
        is_rare: bool = False,
    ) -> None:
        self._clock = clock
        self._rng = rng
        self._network = network
        self._by_name = machines
        self._clients = clients
        self._processes = processes
        self._strays = strays
        self._nursery = nursery
        kinds = [each for each in FAULTS if rng.random() < 0.6] if faults is None else faults
        self._kinds = [getattr(self, "_" + kind.replace(" ", "_")) for kind in kinds]
        self._every = rng.choice(
            (1.0, 2.0) if is_rare else (0.1, 0.3, 1.0)
        )  # seconds between faults
        self._length = rng.choice((0.1, 0.5, 2.0))  # seconds that one lasts
        self._numbers = count()  # of strangers
        self._mends: dict[Mend, str] = {}

    @property
    def _machines(self) -> list[Machine]:
        return [*self._by_name.values()]

    async def run(self, until: float, moments: trio.lowlevel.ParkingLot) -> None:
        """Cause faults until a time, more of them at some moments, and then mend them all."""
        while True:
            with trio.move_on_after(self._rng.expovariate(1.0) * self._every):
                await moments.park()
                while self._rng.random() < 0.5:
                    await moments.park()
                await trio.sleep(self._rng.expovariate(1.0) * self._network.latency())
            if trio.current_time() >= until:
                break
            if self._kinds:
                self._fail()
        for mend in list(self._mends):
            self._mend(mend)
        self._network.weather = replace(self._network.fair, spikes=0.0)
        for stream in self._network.streams():
            stream.incoming.rush()
            stream.outgoing.rush()
        for machine in self._machines:
            await machine.start(self._nursery)
        self._network.trace.note("nemesis", "is gone")

    def _fail(self) -> None:
        kind = self._rng.choice(self._kinds)
        name = kind.__name__.strip("_").replace("_", " ")
        self._network.trace.note("nemesis", "brings", name)
        mend = kind()
        if mend is not None:
            self._mends[mend] = name
            self._clock.after(self._draw_length(), lambda: self._mend(mend))

    def _mend(self, mend: Mend) -> None:
        name = self._mends.pop(mend, None)
        if name is not None and not self._nursery.cancel_scope.cancel_called:
            self._network.trace.note("nemesis", "mends", name)
            mend()

    def _draw_length(self) -> float:
        return self._rng.expovariate(1.0) * self._length

    def _some(self) -> list[Machine]:
        """Draw some machines: mostly one, sometimes all."""
        count = self._rng.choice((1, 1, 1, 2, len(self._machines)))
        return self._rng.sample(self._machines, min(count, len(self._machines)))

    # --- the faults; each returns what mends it, if it lasts --------------------------------

    def _crash(self, power: bool) -> Mend:
        """Crash some machines, each at once, or in the middle of an access to its disk."""
        machines = self._some()
        for machine in machines:
            crash = partial(machine.crash, power=power)
            if self._rng.random() < 0.5:
                crash()
            else:
                machine.disk.doom(crash)

        def mend() -> None:
            for machine in machines:
                machine.disk.doom(None)
                self._nursery.start_soon(machine.start, self._nursery)

        return mend

    def _kill(self) -> Mend:
        return self._crash(power=False)

    def _power_cut(self) -> Mend:
        return self._crash(power=True)

    def _move(self) -> Mend:
        """Kill an acceptor, and serve a copy of its directory instead."""
        machine = self._rng.choice(self._machines)
        machine.crash(power=False)
        machine.disk.restore(machine.disk.image())
        return partial(self._nursery.start_soon, machine.start, self._nursery)

    def _damaged_attestations(self) -> None:
        self._rng.choice(self._machines).damage_attestations(self._rng)

    def _block(self, paths: Iterable[tuple[str, str]]) -> Mend:
        paths = list(paths)
        for path in paths:
            self._network.block(*path)

        def mend() -> None:
            for path in paths:
                self._network.unblock(*path)

        return mend

    def _hosts(self) -> list[str]:
        return [machine.name for machine in self._machines] + self._clients()

    def _partition(self) -> Mend:
        hosts = self._hosts()
        side = {host: self._rng.random() < 0.5 for host in hosts}
        return self._block((a, b) for a in hosts for b in hosts if side[a] != side[b])

    def _one_way(self) -> Mend:
        """Let a host hear nobody, or nobody hear it. Its connections may break before that ends."""
        host = self._rng.choice(self._hosts())
        paths = [(host, other) for other in self._hosts() if other != host]
        if self._rng.random() < 0.5:
            paths = [(there, here) for here, there in paths]
        unblock, breaks = self._block(paths), self._rng.random() < 0.5

        def mend() -> None:
            if breaks:
                self._break(host)
            unblock()

        return mend

    def _freeze(self) -> Mend:
        machine = self._rng.choice(self._machines).name
        others = [host for host in self._hosts() if host != machine]
        return self._block([(machine, each) for each in others] + [(e, machine) for e in others])

    def _stop(self) -> Mend:
        """Stop a process. Its clock goes on, and what is sent to it waits."""
        host = self._rng.choice(self._hosts())
        self._network.trace.note(host, "is stopped")
        self._processes.stop(host)
        return partial(self._processes.go_on, host)

    def _lost_connections(self) -> None:
        self._break(self._rng.choice(["", *self._hosts()]))

    def _break(self, host: str) -> None:
        """Break all connections of a host, or some of all hosts."""
        for stream in self._network.streams():
            if host in {stream.host, stream.peer_host} or (not host and self._rng.random() < 0.3):
                stream.break_off()

    def _silent_drop(self) -> None:
        """Let a firewall forget some connections. Neither end is told, and new ones work."""
        for stream in self._network.streams():
            if self._rng.random() < 0.3:
                stream.incoming.sever()
                stream.outgoing.sever()

    def _failing_resolver(self) -> Mend:
        """Let no name be found, and break some connections, so that names are needed."""
        self._network.resolver = self._rng.choice(("failing", "silent"))
        self._break("")
        return partial(setattr, self._network, "resolver", "up")

    def _stray(self) -> Mend:
        """Crash some machines, and let acceptors of another cluster answer at their addresses."""
        machines = self._some()
        for machine in machines:
            machine.crash(power=False)
        end = self._strays.start(machines, self._nursery)
        if self._rng.random() < 0.5:  # then a member starts while most addresses may be wrong
            other = self._rng.choice(self._machines)
            other.crash(power=False)
            self._nursery.start_soon(other.start, self._nursery)

        def mend() -> None:
            end()
            for machine in machines:
                self._nursery.start_soon(machine.start, self._nursery)

        return mend

    def _stall(self) -> None:
        for stream in self._network.streams():
            if self._rng.random() < 0.3:
                pipe = self._rng.choice((stream.incoming, stream.outgoing))
                pipe.stall(self._draw_length())

    def _slow_disk(self) -> Mend:
        disk = self._rng.choice(self._machines).disk
        disk.sync_time = self._rng.choice((0.05, 0.5, 5.0))

        def mend() -> None:
            disk.sync_time = disk.usual_sync_time
            disk.hurry()

        return mend

    def _full_disk(self) -> Mend:
        disk = self._rng.choice(self._machines).disk
        disk.full = True
        return partial(setattr, disk, "full", False)

    def _short_of_space(self) -> Mend:
        disks = [machine.disk for machine in self._some() + self._some()]

        def set_free(free: int | None) -> None:
            for disk in disks:
                disk.free = free

        set_free(0)
        return partial(set_free, None)

    def _slow_compaction(self) -> Mend:
        disk = self._rng.choice(self._machines).disk
        disk.backlog = "compaction is behind"
        return partial(setattr, disk, "backlog", None)

    def _failing_disk(self) -> Mend:
        disk = self._rng.choice(self._machines).disk
        disk.failing = 0.3
        return partial(setattr, disk, "failing", 0.0)

    def _bad_weather(self) -> Mend:
        fair = self._network.fair
        self._network.weather = replace(
            fair,
            latency=fair.latency * self._rng.choice((1, 3, 10)),
            jitter=self._rng.choice((0.01, 0.1, 0.5)),
            spikes=self._rng.choice((0.0, 0.1)),
        )

        def mend() -> None:
            self._network.weather = fair

        return mend

    def _clock_jump(self) -> None:
        self._clock.jump(self._rng.choice((0.05, 1.0, 4.0)) * self._rng.random())

    def _nonsense(self) -> None:
        """Let a stranger ask for a promise, then for nonsense, and then what was promised."""
        self._nursery.start_soon(self._talk_nonsense, self._rng.choice(self._machines))

    async def _talk_nonsense(self, machine: Machine) -> None:
        number = next(self._numbers)
        if not hasattr(machine, "host"):
            return  # it has never run
        epoch = machine.host.membership.epoch
        low, high = ((PREPARE, STRANGER, number, n) for n in ballots_of(epoch.number)[:2])
        for requests in ([high, ("nonsense",)], [low]):
            with suppress(OSError):
                stream = await self._network.connect(STRANGER, machine.address)
                frame = encode_requests(next(self._numbers), requests, epoch=epoch.number)
                stream.send_now(encode_hello(STRANGER.encode()) + encode_notice(epoch) + frame)
