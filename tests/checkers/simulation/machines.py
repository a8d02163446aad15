"""The machines of the cluster: acceptors that start and crash, as ``paxoskv serve`` does."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from random import Random

import trio

from bench.harness.simulated import replaced
from paxoskv._base.identity import Address, Identity
from paxoskv.errors import DirectoryError, StoreDamaged, StoreError
from paxoskv.member.acceptor import _commits, _recovery
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.history import History
from paxoskv.member.tasks import RunningMember, start_member

from .disk import Disk, Killed
from .network import Listener, Network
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
        violated: reports what must not have happened.

    Attributes:
        address, name: the address of the acceptor, and the name of the machine in the network.
        identity, disk: the arguments.
        host: the acceptor, once it was started.
        running: the member, once it answers clients.
        joins: whether it runs as under ``paxoskv start``.
        is_old_copy: whether its disk was replaced with an old copy, so that it may be refused.
        refusals: how often it was refused. Unlike ``paxoskv serve``, it may be started again.
        began_at: its ``position`` at its last start.
        memory: if set, its next start is none: it goes on with this history, as a snapshot does.
    """

    host: Host
    running: RunningMember | None = None
    joins = False
    memory: History | None = None

    def __init__(
        self,
        identity: Identity,
        keep: list[int],
        network: Network,
        disk: Disk,
        rng: Random,
        check: Callable[[Machine], None],
        violated: Callable[[str], None],
    ) -> None:
        self.address = identity.address
        self.name = identity.address.host
        self.disk = disk
        self.is_old_copy = False
        self.refusals = self.began_at = 0
        self._violated = violated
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

    @property
    def is_started(self) -> bool:
        """Whether the acceptor was started, and has not crashed since."""
        return self._scope is not None

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the acceptor, unless it runs, or is scrapped."""
        while self._scope is None:
            await self._ended.wait()
            if self._ended.is_set():  # or else another task has started the acceptor meanwhile
                break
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

    def put_back(self) -> None:
        """Undo :meth:`scrap`, so that the machine may be started again."""
        self._is_scrapped = False

    async def _live(self, scope: trio.CancelScope) -> None:
        HERE.set(self.name)
        DISK.set(self.disk)
        try:
            with scope:
                await self._run(scope)
        except* Killed:
            pass
        finally:
            self._ended.set()

    async def _run(self, scope: trio.CancelScope, listener: Listener | None = None) -> None:
        while not self.open():  # noqa: ASYNC110
            await trio.sleep(RESTART)
        if scope.cancel_called:
            return
        listener = listener or self._network.listen(Address(self.name, self.address.port))
        was_removed = self.host.membership.is_removed

        def note_removal() -> None:
            """The host forgets its removal if its disk fails, but exits all the same."""
            nonlocal was_removed
            was_removed |= self.host.membership.is_removed

        self.host.on_enter[note_removal] = None
        try:
            async with trio.open_nursery() as nursery:
                self.running = await start_member(
                    nursery, self.host, [listener], self._refuse, joins=self.joins, rng=self._rng
                )
        except* DirectoryError:
            if not scope.cancel_called:
                if not was_removed:
                    raise
                self.crash(power=False)

    def _refuse(self, witness: Address) -> DirectoryError:
        self._network.trace.note(self.name, "is refused by", witness)
        self.refusals += 1
        if not self.is_old_copy:
            self._violated(f"{self} is refused, but has forgotten nothing; {witness} says so")
        self.crash(power=False)
        return DirectoryError("the directory is an old copy")

    @property
    def position(self) -> int:
        """The number of the last record with requests that the acceptor has synced."""
        return self.host.witness.history.synced

    @property
    def has_unsynced(self) -> bool:
        """Whether the acceptor has answered a frame that changes it, and is not yet on disk."""
        state = self.host._state
        commit = state.group_commit
        return bool(state.record.frames) or commit._durable < commit._journal.number

    def damage_attestations(self, rng: Random) -> None:
        """Flip a bit in each attestation that the running acceptor keeps."""
        if self._scope is None or not hasattr(self, "host"):
            return
        kept = self.host.witness._kept
        for member, attestation in kept.items():
            data = bytearray(attestation)
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            kept[member] = bytes(data)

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
        memory, self.memory = self.memory, None
        try:
            with replaced(_recovery, "History", lambda *_: memory) if memory else nullcontext():
                self.host = Host(self.identity, self.disk, self._rng.choice(self._keep))
        except StoreDamaged:
            raise
        except StoreError as error:
            self._network.trace.note(self.name, "cannot start", error)
            return False
        self.began_at = self.position
        self._check(self)
        return True
