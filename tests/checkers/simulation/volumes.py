"""Members that run as under ``paxoskv start``: they are bootstrapped, and their volumes are wiped.

The blank member, the bootstrap and the replacement are the real code. Only the files of a volume
are simulated; ``tests/member/founding/test_volume.py`` interrupts the real ones at every step.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from io import BytesIO
from random import Random

import trio

from paxoskv import KV, PaxosKVError, open_kv
from paxoskv._base.identity import Address, Epoch, Identity, Member, parse_address
from paxoskv.errors import DirectoryError, StoreError
from paxoskv.member.backup.file import BackupReader, BackupWriter, Guarantee
from paxoskv.member.backup.restore import load_backup
from paxoskv.member.founding.blank import BlankServer
from paxoskv.member.founding.bootstrap import Backup, Bootstrap, BootstrapError
from paxoskv.member.founding.replacement import Replacement
from paxoskv.member.storage.keys import Keys
from paxoskv.paxos.messages import Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from paxoskv.wire.founding import BLANK_NOTICE, Founding

from .clients import PATIENCE
from .cluster import PORT, Cluster
from .disk import Disk
from .machines import Machine
from .network import Listener, Network, Stream
from .observer import Observer
from .processes import HERE

OPERATORS, WRITER = ("o1", "o2"), "c1"

IMPOSTOR, UNLISTED = "x1", "x2"
"""A host that was given a member's address by mistake, and one that no cluster lists."""

RESTORED = {f"restored {number}": number for number in range(8)}

MAX_WRITES = 40
"""More keys could outrun the small pages of a reconfiguration."""


class Node(Machine):
    """One volume, which is a ``Volume`` of the real code, and the process that runs on it.

    Attributes:
        has_directory: whether it is no longer blank. Only then does it have an ``identity``.
        was_ready: whether it was ever seen ready.
        owed: the keys that were acknowledged before the volume was there.
    """

    joins = True

    def __init__(self, site: Volumes, name: str, address: Address) -> None:
        rng, observer = Random(site.rng.random()), site.observer
        nobody = Identity(b"", b"", (Member(b"", address),))
        disk = Disk(Random(rng.random()), rng.choice((0.0, 0.001, 0.01)), None)
        checks = observer.check_memory, observer.violated
        super().__init__(nobody, site.cluster.keep, site.network, disk, rng, *checks)
        self.name = name
        self.acceptor: bytes | None = None
        self.record: Founding | None = None
        self.is_prepared = self.has_directory = self.was_ready = False
        self.owed = [*site.acknowledged]
        self._backup = b""
        self._site = site

    # --- the process -------------------------------------------------------------------

    async def _run(self, scope: trio.CancelScope, listener: Listener | None = None) -> None:
        self.running = None
        listener = self._network.listen(Address(self.name, PORT))
        while not self.has_directory:
            try:
                await BlankServer(self, self.address, self._site.listed, self._rng).run([listener])
            except DirectoryError:  # it exits, and is started again
                await trio.sleep(1.0)
        await super()._run(scope, listener)

    @property
    def replacement(self) -> Replacement | None:
        return self.running.replacement if self.running else None

    def open(self) -> bool:
        return self.has_directory and super().open()

    def crash(self, *, power: bool) -> None:
        super().crash(power=power)
        if power:
            self._backup = self._backup[: self._rng.randint(0, self.received)]

    @property
    def is_ready(self) -> bool:
        """Whether ``/readyz`` would succeed, if the members could be reached."""
        is_running = self._scope is not None and self.replacement is not None
        return is_running and self.host.membership.is_member and not self.replacement.problem()

    @property
    def is_copying(self) -> bool:
        """Whether this process has replaced a member, and is not filled yet."""
        has_replaced = self._scope is not None and self.replacement and self.replacement.count
        return bool(has_replaced) and not self.host.is_filled

    # --- the volume --------------------------------------------------------------------

    @property
    def received(self) -> int:
        return len(self._backup)

    def _access(self) -> None:
        """Let the disk be full, or the process be killed."""
        try:
            self.disk._happens("save")
        except OSError as error:
            raise DirectoryError(str(error)) from None

    def promise(self, acceptor: bytes, record: Founding | None) -> None:
        self._access()
        self.acceptor, self.record = acceptor, record
        self._site.moments.unpark_all()

    def check_room(self, record: Founding) -> None:
        """This disk has no size: it is full at random moments."""

    def append(self, data: bytes) -> None:
        self._access()
        self._backup += data

    async def prepare(self) -> None:
        record, built = self.record, Disk(self._rng, 0.0, None)
        try:
            await trio.sleep(self._rng.expovariate(10.0))
            self._access()
        except BaseException:
            self._backup = b""  # building uses it up
            raise
        if record.checksum:
            assert sha256(self._backup).digest() == record.checksum
            keys = Keys(built.open_rows())
            keys.log.is_unanimous = True
            load_backup(BackupReader(BytesIO(self._backup), "backup"), record.cluster, keys)
        self.disk.restore(built.image())
        self.is_prepared = True
        self._site.prepared.add((record, self.acceptor))
        self._site.moments.unpark_all()

    def launch(self) -> None:
        self._access()
        self.identity, self.has_directory = self.record.identity(self.acceptor), True
        self._site.note_launch(self)

    def join(self, identity: Identity, epoch: Epoch) -> None:
        self._access()
        self.disk.restore(Disk(self._rng, 0.0, epoch).initial)
        self.identity, self.has_directory = identity, True
        self._site.moments.unpark_all()


class Volumes:
    """Bootstraps a cluster, wipes its volumes, and checks what comes of that.

    The last volume of a cluster is never wiped. So any second cluster is a violation.

    Args:
        rng: draws everything.
        cluster, network, observer: those of the run.
        nursery: where members run.
        seen: counts what a run is meant to cover.
        restores: whether the cluster starts with a backup.
        mounts: whether one member's volume is mounted late, instead of any being wiped.

    Attributes:
        listed: the addresses of the members.
        acknowledged: the values that clients were promised, by their keys.
        prepared: each founding record with each member that has ever been prepared for it.
        moments: where tasks wait until a volume changes.
    """

    hosts = (*OPERATORS, WRITER)

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        observer: Observer,
        nursery: trio.Nursery,
        seen: Counter[str],
        *,
        restores: bool,
        mounts: bool = False,
    ) -> None:
        self.rng, self.cluster, self.network, self.observer = rng, cluster, network, observer
        self.listed = [Address(f"a{n + 1}", PORT) for n in range(rng.choice((1, 2, 3, 3, 3, 3, 5)))]
        self.acknowledged: dict[str, int] = dict(RESTORED) if restores else {}
        self.prepared: set[tuple[Founding, bytes]] = set()
        self.moments = observer.epochs.moves
        self._nursery = nursery
        self._seen = seen
        self._backup = _backup() if restores else None
        self._founded: Founding | None = None
        self._wiped: set[bytes] = set()  # the ids that were on wiped volumes
        self._mounts = mounts
        self._unmounted: set[bytes] = set()  # the ids that were on volumes that came late
        self._spared: set[Node] = set()  # by `_interrupt_replacement`, from now on
        self._is_reckless = rng.random() < 0.3  # whether a majority may be wiped
        self._may_halt = False  # whether that may have happened
        self._observe, network.watch = network.watch, self._watch

    def _watch(self, end: Stream, data: bytes) -> None:
        """Show the observer all but the traffic of blank members."""
        is_founding = data == BLANK_NOTICE or not {end.host, end.peer_host}.isdisjoint(OPERATORS)
        if not is_founding:
            self._observe(end, data)

    @property
    def _nodes(self) -> list[Node]:
        return [self.cluster.machines[address.host] for address in self.listed]

    async def _mount(self, name: str, address: Address) -> None:
        node = self.cluster.machines[name] = Node(self, name, address)
        await node.start(self._nursery)

    async def run(self, seconds: float, fail: Callable[[], Awaitable[None]]) -> None:
        """Do it all while ``fail`` runs for so many seconds. Then check how it ends."""
        rng = self.rng
        for address in self.listed:
            await self._mount(address.host, address)
        if rng.random() < 0.3:
            victim = rng.choice(self.listed)
            self.network.detours[IMPOSTOR, victim] = Address(IMPOSTOR, PORT)
            await self._mount(IMPOSTOR, victim)
            await self._mount(UNLISTED, Address(UNLISTED, PORT))
        self._nursery.start_soon(self._check_always)
        if not self._mounts:  # a mount may hide the newcomer, so no other member can be spared
            self._nursery.start_soon(self._interrupt_copies)
        async with trio.open_nursery() as nursery:
            for host in OPERATORS:
                nursery.start_soon(self._operate, host)
            nursery.start_soon(self._write)
            if self._mounts:
                late = rng.choice(self.listed).host
                nursery.start_soon(self._mount_late, late)
                self._nursery.start_soon(self._empty_when_replaced, late)
            else:
                nursery.start_soon(self._wipe_often, seconds)
            with trio.move_on_after(rng.choice((0.0, seconds / 3, seconds / 3))):
                while not self._founded:  # noqa: ASYNC110 - other faults would often prevent that
                    await trio.sleep(0.1)
            await fail()
            nursery.cancel_scope.cancel()
        await self._check_end()

    # --- what is done ------------------------------------------------------------------

    async def _operate(self, host: str) -> None:
        """Bootstrap again and again. Runs are hasty, are killed, or list only some members."""
        HERE.set(host)
        rng = Random(self.rng.random())
        while True:
            await trio.sleep(rng.choice((0.0, 0.01, 0.1, 0.3)) + 2 * bool(self._founded))
            listed = rng.sample(self.listed, len(self.listed) if rng.random() < 0.8 else 1)
            life = rng.choice((self.network.latency() * rng.uniform(0, 30), 0.5, 10.0))
            with trio.move_on_after(life) as killed:
                await self._bootstrap(listed, rng.choice((0.3, 2.0, 2.0)))
            self._seen["killed bootstrap"] += killed.cancelled_caught

    async def _bootstrap(self, listed: list[Address], timeout: float) -> bool:
        """Return whether a quorum serves. If the run asks for it, empty some volumes."""
        rng = Random(self.rng.random())
        try:
            await Bootstrap(listed, lambda: 2**50, self._backup, timeout, rng).run()
        except PaxosKVError as error:
            self.network.trace.note(HERE.get(), "cannot bootstrap", error)
            advice = re.search(r"stop the members at (\S+), empty", str(error))
            if isinstance(error, BootstrapError) and advice and not self._founded:
                self._seen["emptied on advice"] += 1
                await self._wipe([parse_address(each).host for each in advice[1].split(",")])
            return False
        if self._founded is None:
            self.observer.violated("a bootstrap has succeeded without a cluster")
        return True

    async def _write(self) -> None:
        HERE.set(WRITER)
        rng, written = Random(self.rng.random()), 0
        timeout = 1.0 + 4 * self.network.farthest  # to connect, and for both phases
        while written < MAX_WRITES:
            async with open_kv(map(str, self.listed), timeout=timeout, rng=rng) as kv:
                for _ in range(5):
                    await trio.sleep(rng.uniform(0, 0.4))
                    written += bool(self._founded)
                    with suppress(PaxosKVError):
                        if self.acknowledged:
                            await self._read(kv, rng.choice([*self.acknowledged]))
                        await self._set(kv, written)

    async def _set(self, kv: KV, number: int) -> None:
        await kv.set(f"k{number}", 0, number)
        self.acknowledged[f"k{number}"] = number

    async def _read(self, kv, key: str) -> None:
        entry = await kv.get(key)
        if entry is None or entry.val != self.acknowledged[key]:
            self.observer.violated(f"the acknowledged {key!r} is lost: it is {entry}")

    async def _wipe_often(self, until: float) -> None:
        """Wipe volumes, mostly just after one has changed, or after a step of a replacement."""
        rng = self.rng
        pause = rng.choice((0.1, 0.3, 0.6)) * until
        early = rng.choice((0, 0, 1, 3))  # how often at most before there is a cluster
        while True:
            with trio.move_on_after(rng.uniform(0, pause)):
                await self.moments.park()
                while rng.random() < 0.85:
                    await self.moments.park()
                await trio.sleep(rng.expovariate(1.0) * self.network.latency())
            victims = rng.sample(self._nodes, min(rng.choice((1, 1, 1, 2, 3)), len(self.listed)))
            left = [node for node in self._nodes if node not in victims]
            if self._founded is None:
                if (early := early - 1) < 0:
                    continue
                self._may_halt |= any(node.is_prepared for node in self._nodes)
                self._seen["wiped during a bootstrap"] += any(node.record for node in victims)
            elif 2 * sum(node.was_ready for node in left) <= len(self.listed):
                if not (self._is_reckless and any(node.has_directory for node in left)):
                    continue
                self._may_halt = True
            self._seen["wiped several"] += len(victims) > 1 and bool(self._founded)
            self._seen["wiped during a replacement"] += any(
                node.has_directory and node.record is None and not node.was_ready
                for node in self._nodes
            )
            await self._wipe([node.name for node in victims])

    async def _interrupt_copies(self) -> None:
        """While a newcomer votes but is not filled, kill it, or wipe another member, or both.

        The newcomer counts by then, so the cluster must survive that. Most copies run after the
        other faults have ended, so this goes on until it has hit two newcomers.
        """
        rng, seen = Random(self.rng.random()), set()
        while len(seen) < 2:
            await trio.sleep(0.02)
            node = next(
                (each for each in self._nodes if each.is_copying and each not in seen), None
            )
            if node is None:
                continue
            seen.add(node)
            with (
                trio.move_on_after(rng.choice((0.0, 1.5)) if node.owed else 0),
                suppress(StoreError),
            ):
                while node.is_copying and all(node.host.known(key) < 0 for key in node.owed):  # noqa: ASYNC110
                    await trio.sleep(0.005)
            if not node.is_copying:
                continue
            kills, wipes = rng.choice([(True, False), (False, True), (True, True)])
            if kills:
                self._seen["killed during a copy"] += 1
                node.crash(power=rng.random() < 0.5)
                self._nursery.start_soon(node.start, self._nursery)
            others = [each for each in self._nodes if each is not node]
            if wipes and len(others) > 1 and all(each.was_ready for each in others):
                self._seen["wiped another during a copy"] += 1
                await self._wipe([rng.choice(others).name])

    async def _mount_late(self, name: str) -> None:
        """Start a member without its volume, which comes back at some step of its replacement.

        The newcomer then exits, and its directory stays hidden under the mount for good.
        """
        rng, machines = Random(self.rng.random()), self.cluster.machines
        while len(self.listed) > 1:
            await trio.sleep(rng.uniform(0, 0.5))
            if not all(node.is_ready for node in self._nodes):
                continue
            own = machines[name]
            self._unmounted.add(own.identity.acceptor)
            own.scrap(power=rng.random() < 0.5)
            try:
                await self._mount(name, own.address)
                with trio.move_on_after(4.0):
                    for _ in range(rng.randint(1, 5)):
                        await self.moments.park()
            finally:
                self.network.trace.note(name, "gets its volume late")
                self._seen["mounted late"] += 1
                self._seen["mounted during a change"] += self._is_changing()
                self._wiped.add(machines[name].identity.acceptor)
                machines[name].scrap(power=False)
                machines[name] = own
                own.put_back()
                self._nursery.start_soon(own.start, self._nursery)

    async def _empty_when_replaced(self, name: str) -> None:
        """Follow the advice of a member that finds itself replaced."""
        while True:
            await trio.sleep(0.5)
            node = self.cluster.machines[name]
            if (
                hasattr(node, "host")
                and node.host.membership.is_removed
                and not self._is_changing()
            ):
                self._seen["replaced while not mounted"] += 1
                await self._wipe([name])

    def _is_changing(self) -> bool:
        return any(node.is_ready and node.host.is_reconfiguring() for node in self._nodes)

    async def _wipe(self, names: list[str]) -> None:
        nodes = [self.cluster.machines[name] for name in names]
        for node in nodes:
            self.network.trace.note(node.name, "loses its volume")
            self._wiped |= {node.acceptor, node.identity.acceptor}
            node.scrap(power=self.rng.random() < 0.5)
            self.cluster.machines[node.name] = Node(self, node.name, node.address)
        for name in names:
            self._nursery.start_soon(self.cluster.machines[name].start, self._nursery)

    # --- what is checked ---------------------------------------------------------------

    def note_launch(self, node: Node) -> None:
        """Check a first member that begins to serve."""
        record = node.record
        if self._founded is None:
            self._founded = record
            self.observer.epochs.begin(node.identity.first_epoch)
            for key, value in RESTORED.items() if self._backup else ():
                proposal = Proposal(ProposalId(record.cluster, 4), encode_value(value))
                self.observer.restore(Instance(key, 3), proposal)
        if record != self._founded:
            self.observer.violated(f"{node} serves a second cluster")
        if any((record, member.id) not in self.prepared for member in record.members):
            self.observer.violated(f"{node} serves before all members are prepared")

    async def _check_always(self) -> None:
        while True:
            with trio.move_on_after(0.05):
                await self.moments.park()
                await trio.sleep(3 * self.network.latency())
            for node in self.cluster.machines.values():
                if hasattr(node, "host"):
                    self._check_epoch(node.host.membership.epoch)
                    self._interrupt_replacement(node)
                if node.is_ready and not node.was_ready:
                    if node.identity.acceptor not in dict(node.host.membership.epoch.members):
                        self.observer.violated(f"{node} is ready, but does not count yet")
                    with suppress(StoreError):
                        if lacks := [key for key in node.owed if node.host.known(key) < 0]:
                            self.observer.violated(f"{node} is ready, but lacks {lacks}")
                        node.was_ready = True
                        self._seen["replaced"] += node.record is None

    def _interrupt_replacement(self, node: Node) -> None:
        """Kill some newcomers in their joint epochs. Those are so short that few faults hit one."""
        if node.host.membership.epoch.coming and not (node.record or node in self._spared):
            self._spared.add(node)
            if self.rng.random() < 0.5:
                self._seen["killed during a replacement"] += 1
                node.crash(power=self.rng.random() < 0.5)
                self._nursery.start_soon(node.start, self._nursery)

    def _check_epoch(self, epoch: Epoch) -> None:
        if not epoch.coming:
            return
        if sorted(each.address for each in epoch.coming) != self.listed:
            self.observer.violated(f"the members have other addresses in {epoch}")
        if (
            not dict(epoch.members).keys() - dict(epoch.coming).keys()
            <= self._wiped | self._unmounted
        ):
            self.observer.violated(f"a member that has its volume is evicted in {epoch}")

    def _has_quorum(self) -> bool:
        """Return whether a quorum of the latest epoch that anybody knows has its volumes."""
        hosts = [each.host for each in self.cluster.machines.values() if hasattr(each, "host")]
        epochs = [host.membership.epoch for host in hosts]
        epoch = max(epochs, key=lambda each: each.number, default=Epoch(0, self._founded.members))
        lists = [each for each in (epoch.members, epoch.coming) if each]
        return all(2 * len(dict(each).keys() - self._wiped) > len(each) for each in lists)

    def _is_settled(self) -> bool:
        return all(node.is_ready for node in self._nodes) and not self._is_changing()

    async def _check_end(self) -> None:
        """Check that all members recover with all keys; or after too many wipes, that all halts."""
        HERE.set(OPERATORS[0])
        for _ in range(3):  # the first may only say which volumes to empty
            if self._founded is None:
                await self._bootstrap(self.listed, 10.0)
        if self._founded is None:
            self.observer.violated("a repeated bootstrap makes no cluster")
            return
        with trio.move_on_after(6 * PATIENCE):
            await trio.sleep(3.0)
            while self._has_quorum() and not self._is_settled():  # noqa: ASYNC110
                await trio.sleep(0.5)
        if self._has_quorum():
            await self._check_recovery()
        else:
            await self._check_halt()

    async def _check_recovery(self) -> None:
        self._seen["recovered"] += 1
        if waiting := [node.name for node in self._nodes if not node.is_ready]:
            self.observer.violated(f"{waiting} never become ready")
        if self._is_changing():
            self.observer.violated("a change of the members is never finished")
        if await self._bootstrap(self.listed, 10.0) == bool(self._backup):
            self.observer.violated("a bootstrap takes the cluster wrongly")
        HERE.set(WRITER)
        async with open_kv(map(str, self.listed), timeout=PATIENCE, rng=self.rng) as kv:
            if self.acknowledged.keys() <= RESTORED.keys():  # the faults have blocked the writer
                await self._set(kv, -1)
            for key in self.acknowledged:
                await self._read(kv, key)

    async def _check_halt(self) -> None:
        self._seen["halted"] += 1
        if not self._may_halt:
            self.observer.violated("the cluster halts, although a majority was always ready")
        if await self._bootstrap(self.listed, 3.0):
            self.observer.violated("a bootstrap succeeds without a majority")
        HERE.set(WRITER)
        async with open_kv(map(str, self.listed), timeout=5.0, rng=self.rng) as kv:
            with suppress(PaxosKVError):
                await kv.put("after the loss", 0)
                self.observer.violated("a write is acknowledged without a majority")


def _backup() -> Backup:
    file = BytesIO()
    writer = BackupWriter(file)
    writer.begin(bytes(16), 0)
    for key, value in RESTORED.items():
        writer.add(key, 3, encode_value(value))
    writer.finish(Guarantee.SNAPSHOT)
    file.seek(0)
    return Backup.check(file, "backup")
