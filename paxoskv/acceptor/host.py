"""An acceptor with its storage. Enforces rule R1, fsync before reply.

No reply is sent before the state that it depends on is durable. Writes use group commit: the
requests of all clients since the last write form one record of the journal (the write-ahead log),
with one write and one fsync. :meth:`Host.durable` waits for that fsync. The store is updated later:
when enough has changed, the journal rotates, and a checkpoint writes the dirty keys in small steps,
between which clients are served.

After a disk failure, the acceptor discards its in-memory state, reopens its storage, and recovers
from what is on disk. A checkpoint that is merely late does not cause a reopen, because that would
restart the RocksDB compaction that the checkpoint is waiting for. In both cases, the current reason
is logged and reported to clients.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NoReturn, Protocol, TypeVar, TypeVarTuple

import trio

from .._base.identity import Address, Epoch, Identity
from .._base.tasks import leaves, process_ready_io, run_in_thread
from ..errors import PaxosKVError, StoreDamaged, StoreError
from ..leases import lease_of
from ..limits import (
    CHECKPOINT_STEP_VERSIONS,
    DEFAULT_KEEP,
    HINT_FLUSH_INTERVAL,
    MAX_DIRTY_KEYS,
    MAX_GROUP_COMMIT_BYTES,
    QUICK_FLUSH,
    REPAIR_INTERVAL,
)
from ..paxos.keyspace import Acceptor
from ..paxos.messages import AcceptorId, Commit
from ..storage.changelog import ChangeLog
from ..storage.checkpoint import Checkpoint
from ..storage.journal import Journal
from ..storage.keys import Keys
from ..storage.membership import MembershipState
from ..wire.codec import to_array
from ..wire.frames import requests_payload
from ..wire.messages import AnyReply, Cursor, Follow, ReadLog, Watch
from ._expiring import Expiring
from .answers import Answer, Answers
from .counters import Counters
from .watches import Watches
from .writer_queues import WriterQueues

logger: Final = logging.getLogger(__name__)

_ArgsT = TypeVarTuple("_ArgsT")
_ResultT = TypeVar("_ResultT")

FATAL: Final = StoreDamaged, AssertionError, MemoryError
"""The errors after which an acceptor must stop, because its state cannot be trusted. Any other
error ends only the connection or the background job in which it is raised."""

CHECKPOINT_TIMEOUT: Final = 2.0
"""How long a full journal blocks clients, in seconds, before they are refused with the reason.
This is shorter than the timeout after which a client drops a silent connection."""

_BACKLOG_POLL: Final = 0.1  # seconds between checks whether RocksDB compaction has caught up
_NOT_SERVING: Final = "cannot serve"
_NOT_CHECKPOINTING: Final = "cannot save, and tries again"
_SLOW_CHECKPOINT: Final = "the journal waits for a checkpoint: the machine or its disk is too busy"
_IDLE_REQUESTS: Final = 16  # per HINT_FLUSH_INTERVAL; the members' probes stay below this
_SMOOTHING: Final = 0.1  # the weight of the latest write in the moving average of write latency


class Storage(Protocol):
    """The storage that holds an acceptor's state."""

    def open(self) -> tuple[Keys, Journal | None]:
        """Open the keys, and the journal of changes since their checkpoint (None if in memory).

        The host calls this again after a disk failure.

        Raises:
            StoreDamaged: the data on disk is corrupt.
            StoreError: the storage cannot be opened at the moment.
        """
        ...


class _StorageLifetime:
    """The period from opening the storage until it fails or the host stops.

    Attributes:
        why: why the period ended; later, why the storage cannot be reopened.
    """

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.why = ""

    def end(self, why: str) -> None:
        self.why = self.why or why
        self.ended.set()

    def check(self) -> None:
        """Raise :class:`StoreError` if the period has ended."""
        if self.why:
            raise StoreError(self.why)


class _Trouble:
    """The current disk problems. Logs when a problem begins, changes its cause, and ends."""

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}

    def note(self, effect: str, reason: str) -> None:
        before, self._reasons[effect] = self._reasons.get(effect, ""), reason
        # Compare only the cause, which comes last. The prefix (a table's name, say) always differs.
        if reason.split(": ")[-1] != before.split(": ")[-1]:
            level = logging.ERROR if effect == _NOT_SERVING else logging.WARNING
            logger.log(level, "%s: %s", effect, reason)

    def reason(self, effect: str) -> str | None:
        return self._reasons.get(effect)

    def end(self) -> None:
        if self._reasons:
            logger.warning("serves again" if _NOT_SERVING in self._reasons else "saves again")
        self._reasons.clear()


class Host:
    """An acceptor that answers frames, and makes the state that its replies depend on durable.

    Args:
        identity: the identity of the acceptor.
        storage: the storage for its state. Only one host may use a storage.
        keep: how many of the newest chosen versions of a key to keep (rule R9).

    Attributes:
        identity: the identity of the acceptor.
        acceptor: the I/O-free Paxos algorithm, with the acceptor's state.
        writer_queues: the clients that wait for their turn to write a key.
        watches: the clients that wait for newer versions.
        expiring: the values that expire.
        membership: the acceptor's membership state, including its epoch.
        counters: event counters for monitoring.
        on_enter: callbacks to run after the acceptor has entered a new epoch.
        unreachable: returns the ids of the unreachable members, for the acceptor's greeting.
        own_client: the id of the client that the acceptor uses for catch-up.
        is_busy: whether other clients have been active recently.

    Raises:
        StoreDamaged, StoreError: as :meth:`Storage.open`.
    """

    def __init__(self, identity: Identity, storage: Storage, keep: int = DEFAULT_KEEP) -> None:
        self.identity = identity
        self.writer_queues = WriterQueues()
        self.watches = Watches()
        self.counters = Counters()
        self.on_enter: dict[Callable[[], object], None] = {}
        self.unreachable: Callable[[], list[bytes]] = list
        self.own_client = b""
        self.is_busy = False
        self._recent_requests = 0  # since `is_busy` was last updated
        self._storage = storage
        self._keep = keep
        self._written = trio.lowlevel.ParkingLot()  # tasks that wait for the end of a write
        self._room = trio.lowlevel.ParkingLot()  # tasks that wait for the end of a checkpoint
        self._write_time = QUICK_FLUSH  # the expected latency of the next write, in seconds
        self._client = b""  # the last client that waited for a write
        self._alone = False  # whether the same client waited twice in a row
        self._writing = False
        self._trouble = _Trouble()
        self._open()

    def _open(self) -> None:
        """Open the storage, replay the journal, and checkpoint the result."""
        keys, journal = self._storage.open()
        acceptor = Acceptor(keys, self._keep)
        expiring = Expiring(keys)
        membership = MembershipState(self.identity, keys)
        answers = Answers(acceptor, keys, self.writer_queues, self.watches, expiring, membership)
        self._durable = 0  # the number of the last record on disk
        if journal is not None:
            for body in journal.replay(keys.checkpointed_record):
                answers.replay(body)
            Checkpoint(keys, journal.number).complete()
            journal.rotate()
            answers.record.on_rotation()
            self._durable = journal.number
        self.acceptor = acceptor
        self.expiring = expiring
        self.membership = membership
        self._keys, self._journal, self._answers = keys, journal, answers
        self._record = answers.record
        self._checkpointing = trio.Event()  # set while a checkpoint is in progress
        self._refuse_at = math.inf  # the deadline for clients that wait for the checkpoint
        self._life = _StorageLifetime()  # assigned last, because this method may run in a thread

    def stop(self) -> None:
        """Checkpoint all keys, and stop answering. No task may use the host any longer.

        Afterwards the store holds every vote without the journal. This matters because a tool that
        copies only changed files may mistake the journal for unchanged.

        Raises:
            StoreError: the disk has failed. Nothing is lost, but the journal is still needed.
        """
        self._life.check()
        self._life.end("it is stopping")
        if self._journal is None:
            return
        if self._checkpointing.is_set():
            self._checkpoint.restart()
            self._checkpoint.complete()
        Checkpoint(self._keys, self._journal.number).complete()

    # --- membership --------------------------------------------------------------------

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The addresses at which to look for the cluster: the members' and the acceptor's own."""
        return (
            *dict.fromkeys([*self.membership.epoch.all_members.values(), self.identity.address]),
        )

    def enter(self, epoch: Epoch) -> None:
        """Enter an epoch if it is later than the current one. The host must not be :attr:`full`.

        Raises:
            StoreError: the disk has failed.
        """
        if self._guarded(self._answers.enter, epoch):
            self.writer_queues.clear()  # in the new epoch, other members keep these queues
            for callback in self.on_enter:
                callback()

    # --- answering ---------------------------------------------------------------------

    def answer(self, sender: bytes, payload: bytes) -> Answer:
        """Answer a frame. The host must not be :attr:`full`. Await :meth:`durable` before sending.

        The caller must not await anything between this call and :meth:`durable`, unless the answer
        needs no sync. Otherwise a disk failure in between could go unnoticed.

        Args:
            sender: the id of the client.
            payload: the payload of the frame.

        Raises:
            ProtocolError: the frame is invalid.
            StoreError: the disk has failed.
        """
        answer = self._guarded(self._answers.answer, sender, payload)
        if sender not in (self.own_client, self.identity.acceptor):
            self._recent_requests += answer.request_count - len(answer.deferred)
        return answer

    def pieces(self, answer: Answer, sender: bytes) -> Iterator[bytes]:
        """Yield the frames of an answer. The caller must await :meth:`durable` before sending each.

        Raises:
            StoreError: the disk has failed.
        """
        life = self._life
        pieces = self._answers.pieces(answer, sender)
        while True:
            life.check()  # never send state that was discarded after a disk failure
            piece = self._guarded(lambda: next(pieces, None))
            if piece is None:
                return
            yield piece

    def known(self, key: str) -> int:
        """Return the latest version of a key that is known to be chosen here, or ``NO_TOP``.

        Raises:
            StoreError: the disk has failed.
        """
        return self._guarded(self._keys.get, key).latest

    def missing(self, tops: Mapping[str, int]) -> dict[str, int]:
        """Return the entries of ``tops`` whose version is above the latest known to be chosen here.

        Raises:
            StoreError: the disk has failed.
        """
        self._guarded(self._keys.evict, 0)
        return self._guarded(self._keys.missing, tops)

    @property
    def log(self) -> ChangeLog | None:
        """The change log, or None without a disk. Reopening the storage creates a new object."""
        return self._keys.log

    def save_cursor(self, member: AcceptorId, cursor: Cursor) -> None:
        """Store the read position in a member's log. All that was learned up to it must be durable.

        Raises:
            StoreError: the disk has failed.
        """
        assert self.log is not None
        members = self.membership.epoch.all_members
        cursors = {id_: each for id_, each in self.log.cursors.items() if id_ in members}
        self._life.check()
        self.log.write_cursors(cursors | {member: cursor})

    def request_checkpoint(self) -> None:
        """Begin a checkpoint soon, even if the journal has room."""
        self._keys.request_checkpoint(self._keys.checkpoints + 1)

    def read_rows(self, start: bytes, most: int, most_bytes: int) -> bytes:
        """Read some rows: see :meth:`.Keys.read_rows`.

        Raises:
            StoreError: the disk has failed.
        """
        return self._guarded(self._keys.read_rows, start, most, most_bytes)

    def has_news(self, request: Watch | Follow) -> bool:
        """Return whether a watch or follow request can be answered without waiting.

        Raises:
            StoreError: the disk has failed.
        """
        if isinstance(request, Watch):
            return self.known(request.key) > request.known
        return self.watches.feed is None or self.watches.feed.since(request) != []

    def tell(self, request: Watch | Follow | ReadLog) -> AnyReply:
        """Answer a deferred request. The reply needs no sync: see :class:`.LatestChosen`.

        Raises:
            StoreError: the disk has failed.
        """
        return self._guarded(self._answers.handlers.reply, request, b"")

    def old_votes(self) -> Iterator[tuple[str, int]]:
        """Yield the keys and versions of votes: see :meth:`.CommitTracker.old_votes`."""
        return self._answers.commits.old_votes()

    def matters(self, key: str, ver: int) -> bool:
        """Return whether a watcher or follower awaits a vote's outcome, or the voted value expires.

        Raises:
            StoreError: the disk has failed.
        """
        if key in self.watches or self.watches.feed:
            return True
        voted = self._guarded(lambda: self._keys.get(key).register(ver).voted)
        return voted is not None and lease_of(voted.proposal.value) is not None

    async def learn(self, commits: Sequence[Commit]) -> None:
        """Apply commits as if a client had sent them, and wait until they are durable.

        Raises:
            ProtocolError: another proposal is known to be chosen.
            StoreError: the disk has failed.
        """
        await self.room()
        me = self.identity.acceptor
        requests = [to_array(each, me) for each in commits]
        self.answer(me, requests_payload(0, requests, epoch=self.acceptor.epoch))
        await self.durable(me)

    @property
    def is_refusing(self) -> bool:
        """Whether requests are refused, because the disk has failed or a checkpoint is overdue."""
        return self._life.ended.is_set() or self._trouble.reason(_NOT_SERVING) is not None

    @property
    def full(self) -> bool:
        """Whether no frame can be answered at the moment. If so, await :meth:`room` first."""
        return self._record.size >= MAX_GROUP_COMMIT_BYTES or self._must_turn

    async def room(self) -> None:
        """Wait until a frame can be answered.

        Raises:
            StoreError: the disk has failed, or a checkpoint takes too long.
        """
        while self.full:
            self._life.check()
            if self._record.frames:
                await self.durable()
            else:
                await self._wait_for_checkpoint()

    async def _wait_for_checkpoint(self) -> None:
        """Wait until the current checkpoint is complete. All waiting tasks share one deadline."""
        self._refuse_at = min(self._refuse_at, trio.current_time() + CHECKPOINT_TIMEOUT)
        with trio.move_on_at(self._refuse_at):
            await self._room.park()
        if trio.current_time() >= self._refuse_at and not self._life.ended.is_set():
            reason = self._trouble.reason(_NOT_CHECKPOINTING) or _SLOW_CHECKPOINT
            self._trouble.note(_NOT_SERVING, reason)
            raise StoreError(reason)

    def _guarded(self, access: Callable[[*_ArgsT], _ResultT], *args: *_ArgsT) -> _ResultT:
        """Call a function that accesses the acceptor's state, which it may read from disk."""
        self._life.check()
        try:
            return access(*args)
        except StoreError as error:
            raise self._fail(error) from None
        except PaxosKVError:
            raise
        except Exception as error:  # noqa: BLE001 - re-raised as a FATAL error
            self._abort(error)

    def _abort(self, error: Exception) -> NoReturn:
        """Stop answering and raise a ``FATAL`` error: a bug may have corrupted the state."""
        self._fail(StoreError(f"an internal error: {type(error).__name__}"))
        if isinstance(error, FATAL):
            raise error
        raise AssertionError("a change of the acceptor's state was cut off") from error

    def _fail(self, error: StoreError) -> StoreError:
        """Mark the storage as failed, wake all waiting tasks, and return the error to raise."""
        if not isinstance(error, StoreDamaged) and not self._life.ended.is_set():
            self._trouble.note(_NOT_SERVING, str(error))
        self._life.end(str(error))
        self._written.unpark_all()
        self._room.unpark_all()
        return error

    # --- the disk ----------------------------------------------------------------------

    async def durable(self, client: bytes = b"") -> None:
        """Wait until the state behind all earlier answers is durable. Callers share a group commit.

        Args:
            client: the id of the waiting client.

        Raises:
            StoreError: the disk has failed, and the answers must not be sent.
        """
        life = self._life
        life.check()
        if self._journal is None:
            self._record.clear()
            return
        self._alone = client == self._client
        self._client = client
        number = self._journal.number + bool(self._record.frames)
        while self._durable < number:
            if self._writing:
                await self._written.park()
            else:
                await self._write(self._journal)
            life.check()

    async def _write(self, journal: Journal) -> None:
        """Write and fsync one record with all frames that were answered since the last record."""
        self._writing = True
        try:
            if not self._alone:
                await process_ready_io()  # frames that wait in sockets join this group commit
            journal.add(self._record.take(self.acceptor.keep))
            number = journal.number
            self._rotate()
            began = trio.current_time()
            if self._write_time < QUICK_FLUSH:
                journal.sync()
            else:
                await run_in_thread(journal.sync)
            # A moving average: one slow write does not mean that the next one is slow.
            took = trio.current_time() - began
            self.counters.add_sync(took)
            self._write_time += _SMOOTHING * (took - self._write_time)
            # One fast write proves that the disk is fast: slower ones may have waited for a CPU.
            self._write_time = min(self._write_time, took)
            self._durable = number
        except StoreError as error:
            self._fail(error)
        except Exception as error:  # noqa: BLE001 - re-raised as a FATAL error
            self._abort(error)
        finally:
            self._writing = False
            self._written.unpark_all()

    @property
    def _must_turn(self) -> bool:
        """Whether the journal must rotate before another record is written."""
        return self._journal is not None and (
            self._journal.full
            or self._record.requests_since_rotation >= self._journal.share * MAX_DIRTY_KEYS
        )

    def _rotate(self, *, early: bool = False) -> None:
        """Rotate the journal if required or ``early``, unless a checkpoint is still in progress."""
        if (early or self._must_turn) and not self._checkpointing.is_set():
            assert self._journal is not None
            self._journal.rotate()
            self._checkpoint = Checkpoint(self._keys, self._journal.number)
            self._record.on_rotation()
            self._checkpointing.set()

    async def run_maintenance(self) -> NoReturn:
        """Write checkpoints, and reopen the storage after each failure, until cancelled.

        Raises:
            StoreDamaged: the data on disk is corrupt, and the acceptor must stop. The error comes
                in an exception group.
        """
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_checkpoints)
                nursery.start_soon(self._write_hints)
                nursery.start_soon(self._maintain_store)
                try:
                    await self._life.ended.wait()
                finally:
                    self._answers.handlers.log_server.close()
                nursery.cancel_scope.cancel()
            while self._writing:
                await self._written.park()
            while self._life.ended.is_set():
                await trio.sleep(REPAIR_INTERVAL)
                try:
                    await run_in_thread(self._open)  # meanwhile, clients get the failure reason
                except StoreDamaged:
                    raise
                except StoreError as error:
                    self._life.why = str(error)
                    self._trouble.note(_NOT_SERVING, str(error))
            self._trouble.end()
            # Commits may have been lost, and clients do not resend them, so catch-up is needed.
            self.acceptor.missed_unknown = True

    async def _run_checkpoints(self) -> None:
        """After each journal rotation, checkpoint the keys that were dirty at the rotation.

        If a checkpoint fails, for example because the disk is full, the journal still holds every
        change. So the acceptor keeps serving until the journal is full as well.
        """
        while True:
            await self._checkpointing.wait()
            try:
                assert self._keys.rows is not None
                while reason := self._keys.rows.backlog():
                    self._trouble.note(_NOT_CHECKPOINTING, reason)
                    await trio.sleep(_BACKLOG_POLL)
                await self._write_checkpoint()
            except StoreDamaged as error:
                raise self._fail(error) from None
            except StoreError as error:
                if self.full:
                    self._fail(error)
                    return
                self._trouble.note(_NOT_CHECKPOINTING, str(error))
                self._checkpoint.restart()
                await trio.sleep(REPAIR_INTERVAL)
                continue
            if self._trouble.reason(_NOT_SERVING):  # commits were among the refused requests
                self.acceptor.missed_unknown = True
            self._trouble.end()
            self._refuse_at = math.inf
            self._checkpoint.end()
            self._checkpointing = trio.Event()
            self._rotate()
            self._room.unpark_all()

    async def _write_checkpoint(self) -> None:
        """Write the current checkpoint in steps, between which clients are served.

        Each step writes two extra versions per request since the previous step. A request dirties
        at most two versions, so checkpoints keep up with any write load.
        """
        before = self._record.requests_since_rotation
        while self._checkpoint.write(
            CHECKPOINT_STEP_VERSIONS + 2 * (self._record.requests_since_rotation - before)
        ):
            before = self._record.requests_since_rotation
            await trio.lowlevel.checkpoint()
        await run_in_thread(self._checkpoint.flush)

    async def _maintain_store(self) -> None:
        """Run the upkeep of the store. Disk failures are left for checkpoints to report."""
        while self._journal is not None:
            try:
                await self._answers.handlers.upkeep.run(lambda: self.is_busy)
            except* StoreDamaged as group:
                damage = next(leaves(group))
                assert isinstance(damage, StoreDamaged)
                raise self._fail(damage) from None
            except* StoreError:
                await trio.sleep(REPAIR_INTERVAL)

    async def _write_hints(self) -> None:
        """Periodically flush changes that no client waits for, and drop unused queues and feeds."""
        while True:
            await trio.sleep(HINT_FLUSH_INTERVAL)
            self.writer_queues.sweep()
            self.watches.sweep()
            self._answers.handlers.sweep()
            self.is_busy, self._recent_requests = self._recent_requests > _IDLE_REQUESTS, 0
            with suppress(StoreError):  # `run_maintenance` reopens the storage
                await self.durable()
                self._rotate(early=self._keys.wants_checkpoint())
