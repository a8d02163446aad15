"""The nemesis: causes faults of the processes and the network, drawn from a seed."""

from __future__ import annotations

import math
import shutil
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from random import Random

import trio

from paxoskv.member.acceptor.host import HINT_FLUSH_INTERVAL

from .cluster import Cluster
from .features import Feature, Features
from .gateways import Gateway
from .machines import PATIENCE, Acceptor, Client, start_all
from .proxy import Traffic, Way
from .volumes import become_ready, watch_joins

Fault = Callable[[], Awaitable[None]]

COPYING = b"copies the keys that it lacks"
"""What a newcomer logs when it votes, and begins its copy."""

REPLACING = 15.0
"""Seconds after which clients are stopped until a member is replaced. On a busy machine, the copy
to the newcomer may take minutes to catch up with them."""

RARER = 4
"""While members stay down, the pauses between faults are so many times longer. Almost every fault
then takes the majority away, and at the usual rate, hardly any write would succeed."""

LULL = 1.0, 2.0
"""Between so many seconds pass before each long fault, if the run has lulls. A direct write needs a
second connection to every member, and overlapping faults hardly ever leave time for those."""


class Nemesis:
    """Several troublemakers at a time: for acceptors, the network, clients, gateways, members.

    Args:
        cluster, clients, gateways: its victims.
        features: those of the run.
        done: counts how often it caused each fault.
        log: a file that receives when each fault began and ended, on the clock of the histories.
        seed: the seed from which it draws everything.
        longest: how many seconds a fault may last.
        down: how many members it kills at once. Its caller starts them again in the end.

    Attributes:
        dead: those members.
        acceptors: the other members, which the faults hit.
        problems: why acceptors did not start again, or were not replaced.
        periods: when each fault of a process or of the network began and ended.
        processes: is held by the fault that kills and starts members.
        callers: is held by the fault that ends and starts clients or gateways.
    """

    def __init__(
        self,
        cluster: Cluster,
        clients: list[Client],
        gateways: list[Gateway],
        features: Features,
        done: Counter[str],
        log: Path,
        seed: int,
        longest: float,
        down: int = 0,
    ) -> None:
        self.cluster = cluster
        self.dead = Random(f"{seed} down").sample(cluster.acceptors, down)
        # If none is down, this must be the cluster's own list, which a replacement changes.
        alive = [each for each in cluster.acceptors if each not in self.dead]
        self.acceptors = alive if down else cluster.acceptors
        self.clients = clients
        self.gateways = gateways
        self.features = features
        self.processes, self.callers = trio.Lock(), trio.Lock()
        self._long_fault = trio.Lock()  # is held during a lull, and the long fault after it
        self._done = done
        self._log = log
        self.seed = seed
        self._longest = longest
        self.problems: list[str] = []
        self.periods: list[tuple[float, float]] = []
        self._is_due = False  # whether its time is up, so that no fault is to be repeated
        self._over = trio.Event()

    async def run(self, seconds: float, *, exhaustive: bool = False) -> None:
        """Cause faults for so many seconds, and then heal everything.

        If ``exhaustive``, go on until each kind of fault has happened.
        """
        self._is_due, self._over = False, trio.Event()
        for acceptor in self.dead:
            await acceptor.kill()
        pauses = {
            _Processes(self): 0.8,
            _Glitches(self): 0.3,
            _Network(self): 0.8,
            _Certificates(self): 0.5,
            _Clients(self): 2.0,
            _Gateways(self): 1.0,
            _Members(self): min(2.0, seconds / 8),
        }
        async with trio.open_nursery() as nursery:
            for maker, pause in pauses.items():
                if maker.faults:
                    nursery.start_soon(self._trouble, pause, maker)
            await trio.sleep(seconds)
            self._is_due = True
            for maker in pauses:
                if exhaustive and maker.faults:
                    await maker.has_done_all.wait()
            self._over.set()
        await self.heal()

    async def go_on(self, is_idle: Callable[[], object]) -> None:
        """Cause more faults while the clients have done too little, for a limited time.

        On a busy machine, one replacement of a member may take a whole run. These faults start no
        process, so they are as short there as anywhere. But the handshakes of all clients may then
        take longer than the time between two broken connections, and no call would ever succeed.
        So after a while, the faults only hold things up.
        """
        await self._while(is_idle, PATIENCE / 3, _Glitches(self), _Network(self))
        await self._while(is_idle, PATIENCE, _Delays(self))

    async def _while(
        self, condition: Callable[[], object], seconds: float, *makers: _Trouble
    ) -> None:
        """Cause faults while a condition holds, for at most so many seconds."""
        self._is_due, self._over = False, trio.Event()
        async with trio.open_nursery() as nursery:
            for maker in makers:
                nursery.start_soon(self._trouble, 0.3, maker)
            with trio.move_on_after(seconds):
                while condition():  # noqa: ASYNC110 - other processes write the history
                    await trio.sleep(1)
            self._over.set()

    async def heal(self) -> None:
        """Let everything run, flow and be written, except for the members that stay down."""
        for acceptor in self.cluster.made:
            acceptor.proxy.heal()
            acceptor.empty_disk()
        await self.start(*(each for each in self.acceptors if not each.runs))

    async def start(self, *acceptors: Acceptor) -> None:
        """Start acceptors that were killed. If one does not start, that is a problem."""
        try:
            await start_all(acceptors)
        except RuntimeError as error:
            self.problems.append(str(error))

    async def sleep(self, seconds: float) -> None:
        """Sleep, but not beyond the end of the trouble."""
        with trio.move_on_after(seconds):
            await self._over.wait()

    async def overdue(self, seconds: float) -> None:
        """Wait until the trouble has been over for so many seconds."""
        await self._over.wait()
        await trio.sleep(seconds)

    async def _trouble(self, pause: float, maker: _Trouble) -> None:
        if self.dead:
            pause *= RARER
        while True:
            # All faults in a random order, so that a short run has many kinds.
            for fault in maker.rng.sample(maker.faults, len(maker.faults)):
                await self.sleep(maker.rng.uniform(0, 2 * pause) * self.cluster.slowness**0.5)
                async with self._turn(maker), maker.lock:
                    if self._has_finished(maker):
                        return
                    await self._cause(fault, maker)
            maker.has_done_all.set()

    def _has_finished(self, maker: _Trouble) -> bool:
        return self._over.is_set() or (self._is_due and maker.has_done_all.is_set())

    @asynccontextmanager
    async def _turn(self, maker: _Trouble) -> AsyncIterator[None]:
        """If the run has lulls, let a long fault wait for the end of the others, and a lull."""
        is_long = isinstance(maker, _Processes | _Network | _Members)
        if not (is_long and Feature.LULLS in self.features):
            yield
            return
        async with self._long_fault:
            if not self._has_finished(maker):
                await self.sleep(maker.rng.uniform(*LULL) * self.cluster.slowness**0.5)
            yield

    async def _cause(self, fault: Fault, maker: _Trouble) -> None:
        """Cause a fault. The busier the machine is, the longer the clients may then recover."""
        name = fault.__name__.replace("_", " ")
        self._done[name] += 1
        began = time.monotonic()
        await fault()
        ended = time.monotonic()
        with self._log.open("a") as file:
            file.write(f"{began:.3f} {ended:.3f} {name}\n")
        if not isinstance(maker, _Certificates):  # those mostly wait
            self.periods.append((began, ended))
        await self.sleep(min(ended - began, self._longest) * (1 - 1 / self.cluster.slowness))

    def some(self, rng: Random) -> list[Acceptor]:
        """Draw some acceptors: mostly one, sometimes more, sometimes all."""
        most = len(self.acceptors)
        return rng.sample(self.acceptors, min(rng.choice([1, 1, 1, 1, 1, 2, 2, most]), most))

    def duration(self, rng: Random) -> float:
        """Draw how many seconds a fault lasts, sometimes longer than links wait for an answer."""
        return min(rng.choice([0.02, 0.1, 0.2, 0.3, 0.5, 1.0, 2.0, 5.0]), self._longest)

    def client(self, rng: Random) -> Client:
        return rng.choice(self.clients)


class _Trouble:
    def __init__(self, nemesis: Nemesis) -> None:
        self.nemesis = nemesis
        self.rng = Random(f"{nemesis.seed} {type(self).__name__}")
        self.faults: list[Fault] = []
        self.has_done_all = trio.Event()
        self.lock = trio.Lock()  # is held during each fault

    def add(self, feature: Feature, *faults: Fault) -> None:
        """Add faults if the run has a feature."""
        if feature in self.nemesis.features:
            self.faults += faults

    async def last(self) -> None:
        """Wait while the fault lasts."""
        await self.nemesis.sleep(self.nemesis.duration(self.rng))


class _Processes(_Trouble):
    """Kills and stops acceptors, and fills their disks."""

    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        kills = [self.kill, self.kill, self.kill, self.kill_all]
        self.faults = [*kills, self.stop, self.stop, self.full_disk, self.short_of_space]
        self.lock = nemesis.processes

    async def kill(self) -> None:
        await self._kill(self.nemesis.some(self.rng))

    async def kill_all(self) -> None:
        await self._kill(list(self.nemesis.acceptors))

    async def _kill(self, victims: list[Acceptor]) -> None:
        for victim in victims:
            await victim.kill()
            await trio.sleep(self.rng.choice([0, 0.03]))
        await self.last()
        await self.nemesis.start(*victims)

    async def stop(self) -> None:
        victims = self.nemesis.some(self.rng)
        with ExitStack() as stack:
            for victim in victims:
                stack.enter_context(victim.stopped())
            await self.last()
            for victim in victims:
                if self.rng.random() < 0.2:  # it dies without having run again
                    await victim.kill()
                    await self.nemesis.start(victim)

    async def short_of_space(self) -> None:
        victims = self.rng.choice([self.nemesis.some(self.rng), [*self.nemesis.acceptors]])
        for victim in victims:
            victim.set_short(is_short=True)
        await self.nemesis.sleep(HINT_FLUSH_INTERVAL)  # until they have measured
        await self.last()
        for victim in victims:
            victim.set_short(is_short=False)
        await trio.sleep(2 * HINT_FLUSH_INTERVAL)

    async def full_disk(self) -> None:
        victims = self.nemesis.some(self.rng)
        for victim in victims:
            victim.fill_disk()
        await self.last()
        for victim in victims:
            if self.rng.random() < 0.2:
                await victim.kill()
                await self.nemesis.start(victim)
            victim.empty_disk()


class _Glitches(_Trouble):
    """Brief faults of one acceptor. They are frequent, so that they hit narrow races."""

    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        self.faults = [self.stall, self.stall, self.disconnect]

    async def disconnect(self) -> None:
        self.rng.choice(self.nemesis.acceptors).proxy.disconnect()

    async def stall(self) -> None:
        """Stop it for a moment, so that it finds many events at once when it goes on."""
        with self.rng.choice(self.nemesis.acceptors).stopped():
            await self.nemesis.sleep(self.rng.uniform(0.02, 0.2))


class _Network(_Trouble):
    """Cuts, drops, holds, loses and delays what goes to acceptors and what comes from them."""

    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        self.faults = [self.cut, self.hold, self.lose, self.delay, self.delay_all]
        self.add(Feature.DROPS, self.drop)

    async def drop(self) -> None:
        for victim in (victims := self.nemesis.some(self.rng)):
            victim.proxy.drop()
        await self._last_and_heal(victims)

    async def cut(self) -> None:
        for victim in (victims := self.nemesis.some(self.rng)):
            victim.proxy.cut()
        await self._last_and_heal(victims)

    async def hold(self) -> None:
        await self._traffic(Traffic.WAITS)

    async def lose(self) -> None:
        await self._traffic(Traffic.VANISHES)

    async def delay(self) -> None:
        await self._delay(self.nemesis.some(self.rng))

    async def delay_all(self) -> None:
        await self._delay(list(self.nemesis.acceptors))

    async def _delay(self, victims: list[Acceptor]) -> None:
        for victim in victims:
            for way in self._ways(victim):
                way.delay = math.exp(self.rng.uniform(math.log(0.001), math.log(0.3)))
        await self._last_and_heal(victims)

    async def _traffic(self, traffic: Traffic) -> None:
        for victim in (victims := self.nemesis.some(self.rng)):
            for way in self._ways(victim):
                way.traffic = traffic
        await self._last_and_heal(victims)

    def _ways(self, victim: Acceptor) -> list[Way]:
        both = [victim.proxy.forth, victim.proxy.back]
        return self.rng.choice([both, both[:1], both[1:]])

    async def _last_and_heal(self, victims: list[Acceptor]) -> None:
        await self.last()
        for victim in victims:
            victim.proxy.heal()


class _Delays(_Network):
    """Those faults of the network that break no connection."""

    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        self.faults = [self.hold, self.delay, self.delay]


class _Certificates(_Trouble):
    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        self.add(Feature.TLS, self.change_ca_file)
        self.add(Feature.TLS, self.renew_certificates)

    async def renew_certificates(self) -> None:
        self.nemesis.cluster.tls.renew()
        await self.nemesis.sleep(4)

    async def change_ca_file(self) -> None:
        self.nemesis.cluster.tls.toggle_spare_ca()
        await self.nemesis.sleep(4)  # servers read the file only once it has settled


class _Clients(_Trouble):
    """Kills or closes clients and starts others in their place, and stops clients for a while."""

    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        self.faults = [self.stop_client]
        self.lock = nemesis.callers
        self.add(Feature.KILLED_CLIENTS, self.kill_client)
        self.add(Feature.CLOSED_CLIENTS, self.close_client)

    async def close_client(self) -> None:
        victim = self.nemesis.client(self.rng)
        await victim.close()
        await victim.start(self.rng.randrange(2**32), self.nemesis.cluster.slowness)

    async def kill_client(self) -> None:
        victim = self.nemesis.client(self.rng)
        await victim.kill()
        await victim.start(self.rng.randrange(2**32), self.nemesis.cluster.slowness)

    async def stop_client(self) -> None:
        with self.nemesis.client(self.rng).stopped():
            await self.last()


class _Gateways(_Trouble):
    """Kills gateways, which start again by themselves, and stops them for a while."""

    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        self.lock = nemesis.callers
        self.add(Feature.GATEWAYS, self.kill_gateway, self.stop_gateway, self.stop_gateway)

    async def kill_gateway(self) -> None:
        await self.rng.choice(self.nemesis.gateways).kill()
        await self.nemesis.sleep(self.nemesis.cluster.slowness)  # or both may be starting forever

    async def stop_gateway(self) -> None:
        with self.rng.choice(self.nemesis.gateways).stopped():
            await self.last()


class _Members(_Trouble):
    """Replaces members, and lets acceptors of another cluster take their addresses for a while.

    The command that replaces a member may be killed, and is then repeated. It never runs beside
    strays, since it would rightly change the cluster that most addresses lead to.
    """

    def __init__(self, nemesis: Nemesis) -> None:
        super().__init__(nemesis)
        self._is_stuck = False
        if nemesis.dead:  # the other faults wait for a majority, while they take a member away
            self.faults.append(self.late_mount)
            return
        self.add(Feature.RECONFIGURATION, self.replace, self.abandon_change)
        self.add(Feature.STRAYS, self.stray)
        self.faults.append(self.late_mount)
        if len(nemesis.acceptors) > 2:
            self.add(Feature.RECONFIGURATION, self.lost_disk, self.old_copy)
            self.add(Feature.VOLUMES, self.wipe, self.wipe_during_replacement)
            self.add(Feature.VOLUMES, self.kill_during_copy, self.wipe_during_copy)
            self.add(Feature.VOLUMES, self.deleted_files)
            self.add(Feature.STRAYS, self.stray_majority)

    async def late_mount(self) -> None:
        async with self.nemesis.processes:
            victim = self.rng.choice(self.nemesis.acceptors)
            await victim.mount_late()
            await self.nemesis.start(victim)

    async def stray(self) -> None:
        await self._strays(1)

    async def stray_majority(self) -> None:
        await self._strays(len(self.nemesis.acceptors) - 1)

    async def _strays(self, count: int) -> None:
        nemesis = self.nemesis
        if self._is_stuck:
            return
        async with nemesis.processes:
            members = self.rng.sample(nemesis.acceptors, len(nemesis.acceptors))
            down = members[:count]
            # An acceptor that starts among strays has no connection yet to tell it who is who.
            restarted = members[count:] if count > 1 and self.rng.random() < 0.75 else []
            for member in down + restarted:
                await member.kill()
            try:
                async with nemesis.cluster.strays.behind([member.proxy for member in down]):
                    await nemesis.start(*restarted)
                    more = self.rng.uniform(1.5, 2.5) * nemesis.cluster.slowness**0.5
                    await trio.sleep(nemesis.cluster.strays.ttl + more)
            except RuntimeError as error:
                nemesis.problems.append(str(error))
            await nemesis.start(*down)

    async def replace(self) -> None:
        await self._replace(is_lost=False)

    async def abandon_change(self) -> None:
        """Kill the command in its joint epoch, and let the members finish the change."""
        await self._replace(is_lost=False, abandons=True)

    async def lost_disk(self) -> None:
        await self._replace(is_lost=True)

    async def wipe(self) -> None:
        await self._wipe(self.rng.choice([b"", b"listening on", b"has begun"]), again=False)

    async def wipe_during_replacement(self) -> None:
        await self._wipe(self.rng.choice([b"joins", b"preparing", b"has begun"]), again=True)

    async def kill_during_copy(self) -> None:
        await self._wipe(COPYING, again=False)

    async def wipe_during_copy(self) -> None:
        await self._wipe(b"", again=False, another=True)

    async def deleted_files(self) -> None:
        await self._wipe(b"", again=False, running=True)

    async def _wipe(
        self, words: bytes, *, again: bool, another: bool = False, running: bool = False
    ) -> None:
        """Wipe a minority, and wait until each member has replaced itself.

        Args:
            words: what the first of them says just before it is killed; b"": it is not.
            again: whether it then loses its volume once more.
            another: whether one member is wiped, and a second while the first copies the keys.
            running: whether the first loses its files while it runs, and must exit by itself.
        """
        nemesis = self.nemesis
        if self._is_stuck:
            return
        count = 1 if another else self.rng.randint(1, (len(nemesis.acceptors) - 1) // 2)
        first, *_ = victims = self.rng.sample(nemesis.acceptors, count)
        self._is_stuck = True  # unless this gets to its end
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._make_way)
            nursery.start_soon(self._give_up, nursery.cancel_scope, "a member stays unready")
            cluster = nemesis.cluster
            nursery.start_soon(
                watch_joins, cluster.addresses, cluster.tls.context(), nemesis.problems
            )
            # A blank member exits if its disk is full, so it is spared such faults.
            async with nemesis.processes:
                # A member that is still reopening its storage after a full disk would exit at once.
                if running and await become_ready([first]):
                    await first.delete_files()
                for victim in victims:
                    await victim.wipe()
                await nemesis.start(*victims)
                if words:
                    # Another member may make the change, but each newcomer copies by itself.
                    with trio.move_on_after(math.inf if words == COPYING else REPLACING):
                        await first.says(words)
                    await (first.wipe() if again else first.kill())
                    await nemesis.start(first)
                if another and await first.says(b"has replaced") and await first.says(COPYING):
                    second = self.rng.choice([each for each in nemesis.acceptors if each != first])
                    victims.append(second)
                    await second.wipe()
                    await nemesis.start(second)
                for victim in victims:
                    await victim.says(b": recovered ")
            self._is_stuck = not await become_ready(victims)
            nursery.cancel_scope.cancel()

    async def old_copy(self) -> None:
        nemesis = self.nemesis
        if self._is_stuck:
            return
        member = self.rng.choice(nemesis.acceptors)
        if not member.initial.exists():  # it has made its directory by itself
            async with nemesis.processes:
                await member.kill()
                shutil.copytree(member.directory, member.initial)
                await nemesis.start(member)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._give_up, nursery.cancel_scope, "an old copy is never refused")
            if not await nemesis.cluster.serve_initial_copy(member):
                nemesis.problems.append(
                    f"an old copy ended: {nemesis.cluster.command.said.decode()}"
                )
            nursery.cancel_scope.cancel()

    async def _replace(self, *, is_lost: bool, abandons: bool = False) -> None:
        cluster = self.nemesis.cluster
        if self._is_stuck:
            return
        async with trio.open_nursery() as nursery:
            moments = [b"has begun"] if abandons else [b"", b"", b"preparing", b"has begun"]
            if words := self.rng.choice(moments):
                nursery.start_soon(self._kill_at, words)
            nursery.start_soon(self._make_way)
            nursery.start_soon(self._give_up, nursery.cancel_scope, "a member is never replaced")
            try:
                await cluster.replace(
                    self.rng.choice(cluster.acceptors), is_lost=is_lost, abandons=abandons
                )
            except RuntimeError as error:
                self.nemesis.problems.append(str(error))
                self._is_stuck = True  # in the middle of a change
            nursery.cancel_scope.cancel()

    async def _make_way(self) -> None:
        await self.nemesis.sleep(REPLACING)
        async with self.nemesis.callers:
            with ExitStack() as stack:
                for client in [*self.nemesis.clients, *self.nemesis.gateways]:
                    stack.enter_context(client.stopped())
                await trio.sleep_forever()

    async def _give_up(self, scope: trio.CancelScope, problem: str) -> None:
        await self.nemesis.overdue(2 * PATIENCE)
        command = self.nemesis.cluster.command
        self.nemesis.problems.append(f"{problem}: {command.said.decode()[-500:]}")
        command.signal(signal.SIGKILL)
        scope.cancel()

    async def _kill_at(self, words: bytes) -> None:
        command = self.nemesis.cluster.command
        while not (command.runs and words in command.said):
            await command.news.park()
        await command.kill()
