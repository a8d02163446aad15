"""An acceptor with its disk. Rule R1, disk before word.

No answer may leave before what it rests on is on disk. What all clients brought meanwhile is one
record of the journal, with one write and one sync: :meth:`Host.durable` waits for that. The rows
follow later. When enough has changed, the files of the journal turn, and the keys that have changed
by then are saved, a few at a time, while others are served.

A disk that fails ends a *life* of the acceptor. It forgets all, opens its storage anew, and goes on
from what is there. A checkpoint that is merely late ends no life, since the compaction that it
waits for would have to start again. Either way, log and clients are told the current reason.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NoReturn, Protocol

import trio

from .._version import __version__
from ..errors import PaxosKVError, StoreDamaged, StoreError
from ..identity import Address, Epoch, Identity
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
from ..paxos.messages import AcceptorId, Commit, Cursor, Follow, ReadLog, Reply, Watch
from ..paxos.requests import to_array
from ..storage.changelog import ChangeLog
from ..storage.journal import Journal
from ..storage.keys import Keys
from ..storage.membership import MembershipState
from ..tasks import leaves
from ..wire.frames import encode_requests
from ._answers import Answer, Answers
from ._expiring import Expiring
from ._watches import Watches
from ._writer_queues import WriterQueues
from .counters import Counters

logger: Final = logging.getLogger(__name__)

FATAL: Final = StoreDamaged, AssertionError, MemoryError
"""The errors after which an acceptor must stop, because its state cannot be trusted. Any other
error ends only the connection or the piece of background work in which it is raised."""

CHECKPOINT_TIMEOUT: Final = 2.0
"""How long a full journal holds up clients, in seconds, before they are refused with the reason.
It is shorter than the silence after which a client gives up a connection."""

_BACKLOG_POLL: Final = 0.1  # seconds between two looks at whether compaction has caught up
_NOT_SERVING: Final = "cannot serve"
_NOT_SAVING: Final = "cannot save, and tries again"
_SLOW_CHECKPOINT: Final = "the journal waits for a checkpoint: the machine or its disk is too busy"
_IDLE_REQUESTS: Final = 16  # in HINT_FLUSH_INTERVAL; the members' probes are fewer
_SMOOTHING: Final = 0.1  # the weight of the latest write in the expected time of the next


class Storage(Protocol):
    """Where an acceptor keeps what it remembers."""

    def open(self) -> tuple[Keys, Journal | None]:
        """Open the keys, and the journal with what they lack. None: they are in memory only.

        After a failure, this is called again.

        Raises:
            StoreDamaged: what is on disk is not what was written there.
            StoreError: it cannot be opened at the moment.
        """
        ...


class _Life:
    """The time from one opening of the storage to its failure.

    Attributes:
        why: why it has ended, and later why the next one cannot begin.
    """

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.why = ""

    def end(self, why: str) -> None:
        self.why = self.why or why
        self.ended.set()

    def check(self) -> None:
        """Raise :class:`StoreError` if it has ended."""
        if self.why:
            raise StoreError(self.why)


class _Trouble:
    """What is wrong with the disk. It is logged when it begins, has another cause, and ends."""

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}

    def note(self, effect: str, reason: str) -> None:
        before, self._reasons[effect] = self._reasons.get(effect, ""), reason
        # The cause comes last. What precedes it, such as a table's name, differs at each attempt.
        if reason.rpartition(": ")[2] != before.rpartition(": ")[2]:
            level = logging.ERROR if effect == _NOT_SERVING else logging.WARNING
            logger.log(level, "%s: %s", effect, reason)

    def reason(self, effect: str) -> str | None:
        return self._reasons.get(effect)

    def end(self) -> None:
        if self._reasons:
            logger.warning("serves again" if _NOT_SERVING in self._reasons else "saves again")
        self._reasons.clear()


def _checkpoint(keys: Keys, number: int) -> None:
    """Save all keys of the last turn at once. They contain the journal up to this record."""
    while keys.write_checkpoint(CHECKPOINT_STEP_VERSIONS):
        pass
    keys.flush_checkpoint(number)
    keys.end_checkpoint()


class Host:
    """An acceptor that answers frames, and makes durable what the answers rest on.

    Args:
        identity: the identity of the acceptor.
        storage: where it keeps what it remembers. Only one host may use it.
        keep: how many of the newest chosen versions of a key to keep (rule R9).

    Attributes:
        identity: the argument.
        acceptor: the pure algorithm, with what the acceptor remembers.
        writer_queues: the clients that wait for their turn to write a key.
        watches: the clients that wait for newer versions.
        expiring: the values that expire.
        membership: its epoch.
        counters: what has happened, for monitoring.
        on_enter: what to call when it has entered an epoch.
        unreachable: returns the ids of the members that it cannot reach, for its greeting.
        own_client: the id of the client through which it catches up.
        is_busy: whether other clients have used it in the last moments.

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
        self._recent_requests = 0  # since `is_busy` was set
        self._storage = storage
        self._keep = keep
        # For the journal, checkpoints and upkeep. Look-ups of names may use up trio's own.
        self._threads = trio.CapacityLimiter(3)
        self._written = trio.lowlevel.ParkingLot()  # tasks that wait for the end of a write
        self._room = trio.lowlevel.ParkingLot()  # tasks that wait until all keys are saved
        self._write_time = QUICK_FLUSH  # what the next write is expected to take, in seconds
        self._client = b""  # the last one that waited for a write
        self._alone = False  # whether it was the one before, too
        self._writing = False
        self._trouble = _Trouble()
        self._open()

    def _open(self) -> None:
        """Open the storage, and bring the rows up to date with the journal."""
        keys, journal = self._storage.open()
        acceptor = Acceptor(keys, self._keep, __version__)
        expiring = Expiring(keys)
        membership = MembershipState(self.identity, keys)
        answers = Answers(acceptor, keys, self.writer_queues, self.watches, expiring, membership)
        self._durable = 0  # the number of the last record on disk
        if journal is not None:
            for body in journal.replay(keys.checkpointed_record):
                answers.replay(body)
            keys.begin_checkpoint()
            _checkpoint(keys, journal.number)
            journal.rotate()
            answers.record.on_rotation()
            self._durable = journal.number
        self.acceptor = acceptor
        self.expiring = expiring
        self.membership = membership
        self._keys, self._journal, self._answers = keys, journal, answers
        self._record = answers.record
        self._saving = trio.Event()  # set while keys are to be saved
        self._refuse_at = math.inf  # when clients have waited for that long enough
        self._life = _Life()  # last, for this may run in a thread

    def stop(self) -> None:
        """Save all keys, and answer nothing more. No task may use the host any longer.

        Then the store has every vote without the journal, which a tool that copies only changed
        files may take for unchanged.

        Raises:
            StoreError: the disk has failed. Nothing is lost, but the journal is still needed.
        """
        self._life.check()
        self._life.end("it is stopping")
        if self._journal is None:
            return
        if self._saving.is_set():
            self._keys.restart_checkpoint()
            _checkpoint(self._keys, self._last)
        self._keys.begin_checkpoint()
        _checkpoint(self._keys, self._journal.number)

    # --- its epoch ---------------------------------------------------------------------

    @property
    def addresses(self) -> tuple[Address, ...]:
        """Where to look for its cluster: the addresses of the members, and its own."""
        return (
            *dict.fromkeys([*self.membership.epoch.all_members.values(), self.identity.address]),
        )

    def enter(self, epoch: Epoch) -> None:
        """Enter an epoch if it is a later one, unless the host is full.

        Raises:
            StoreError: the disk has failed.
        """
        with self._reading():
            entered = self._answers.enter(epoch)
        if entered:
            self.writer_queues.clear()  # others keep them now
            for tell in self.on_enter:
                tell()

    # --- answering ---------------------------------------------------------------------

    def answer(self, sender: bytes, payload: bytes) -> Answer:
        """Answer a frame, unless the host is full. The answer may leave only after :meth:`durable`.

        The caller must not await anything between this call and that one, unless the answer rests
        on nothing. Otherwise the disk might fail in between, and nobody would notice.

        Args:
            sender: the id of the client.
            payload: the payload of the frame.

        Raises:
            ProtocolError: the frame is not as it should be.
            StoreError: the disk has failed.
        """
        with self._reading():
            answer = self._answers.answer(sender, payload)
        if sender not in (self.own_client, self.identity.acceptor):
            self._recent_requests += answer.request_count - len(answer.deferred)
        return answer

    def pieces(self, answer: Answer, sender: bytes) -> Iterator[bytes]:
        """Yield the frames of an answer. Before each is sent, :meth:`durable` must be awaited.

        Raises:
            StoreError: the disk has failed.
        """
        life = self._life
        pieces = self._answers.pieces(answer, sender)
        while True:
            life.check()  # what was forgotten must not be told
            with self._reading():
                piece = next(pieces, None)
            if piece is None:
                return
            yield piece

    def known(self, key: str) -> int:
        """Return the latest version of a key that is known to be chosen here, or ``NO_TOP``.

        Raises:
            StoreError: the disk has failed.
        """
        with self._reading():
            return self._keys.get(key).latest

    def missing(self, tops: Mapping[str, int]) -> dict[str, int]:
        """Return those of these keys and versions that are above the latest version known here.

        Raises:
            StoreError: the disk has failed.
        """
        with self._reading():
            self._keys.evict(0)
            return self._keys.missing(tops)

    @property
    def log(self) -> ChangeLog | None:
        """Its change log, a new object after each failure of the disk; None: it has no disk."""
        return self._keys.log

    def save_cursor(self, member: AcceptorId, cursor: Cursor) -> None:
        """Store how far it has read a member's log. What it learned there must be durable.

        Raises:
            StoreError: the disk has failed.
        """
        assert self.log is not None
        members = self.membership.epoch.all_members
        cursors = {id_: each for id_, each in self.log.cursors.items() if id_ in members}
        self._life.check()
        self.log.save_cursors(cursors | {member: cursor})

    def request_checkpoint(self) -> None:
        """Begin a checkpoint soon, even if the journal has room."""
        self._keys.request_checkpoint(self._keys.checkpoints + 1)

    def read_rows(self, start: bytes, most: int, most_bytes: int) -> bytes:
        """Read some rows: see :meth:`.Keys.read_rows`.

        Raises:
            StoreError: the disk has failed.
        """
        with self._reading():
            return self._keys.read_rows(start, most, most_bytes)

    def has_news(self, request: Watch | Follow) -> bool:
        """Return whether there is something to tell already.

        Raises:
            StoreError: the disk has failed.
        """
        if isinstance(request, Watch):
            return self.known(request.key) > request.known
        return self.watches.feed is None or self.watches.feed.since(request) != []

    def tell(self, request: Watch | Follow | ReadLog) -> Reply:
        """Answer a request that had to wait. It needs no sync: see :class:`.LatestChosen`.

        Raises:
            StoreError: the disk has failed.
        """
        with self._reading():
            return self._answers.reply(request, b"")

    def old_votes(self) -> Iterator[tuple[str, int]]:
        """Yield the keys and versions of votes: see :meth:`.CommitTracker.old_votes`."""
        return self._answers.commits.old_votes()

    def matters(self, key: str, ver: int) -> bool:
        """Return whether somebody waits to hear what becomes of a vote, or it is one that expires.

        Raises:
            StoreError: the disk has failed.
        """
        if key in self.watches or self.watches.feed:
            return True
        with self._reading():
            voted = self._keys.get(key).register(ver).voted
        return voted is not None and lease_of(voted.proposal.value) is not None

    async def learn(self, commits: Sequence[Commit]) -> None:
        """Learn what is chosen, as if a client had told it, and wait until it is on disk.

        Raises:
            ProtocolError: another proposal is known to be chosen.
            StoreError: the disk has failed.
        """
        await self.room()
        me = self.identity.acceptor
        requests = [to_array(each, me) for each in commits]
        self.answer(me, encode_requests(0, requests, epoch=self.acceptor.epoch)[4:])
        await self.durable(me)

    @property
    def is_refusing(self) -> bool:
        """Whether it refuses requests, because its disk has failed or a checkpoint is overdue."""
        return self._life.ended.is_set() or self._trouble.reason(_NOT_SERVING) is not None

    @property
    def full(self) -> bool:
        """Whether no frame can be answered at the moment. Then await :meth:`room` first."""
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
        """Wait until the keys of the last turn are saved. All who wait share one deadline."""
        self._refuse_at = min(self._refuse_at, trio.current_time() + CHECKPOINT_TIMEOUT)
        with trio.move_on_at(self._refuse_at):
            await self._room.park()
        if trio.current_time() >= self._refuse_at and not self._life.ended.is_set():
            reason = self._trouble.reason(_NOT_SAVING) or _SLOW_CHECKPOINT
            self._trouble.note(_NOT_SERVING, reason)
            raise StoreError(reason)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Use what the acceptor remembers, which may have to be read from disk."""
        self._life.check()
        try:
            yield
        except StoreError as error:
            raise self._fail(error) from None
        except PaxosKVError:
            raise
        except Exception as error:  # noqa: BLE001 - raised again, as one that nobody contains
            self._abort(error)

    def _abort(self, error: Exception) -> NoReturn:
        """Answer nothing more and raise a ``FATAL`` error: a bug has left the state in doubt."""
        self._fail(StoreError(f"an internal error: {type(error).__name__}"))
        if isinstance(error, FATAL):
            raise error
        raise AssertionError("a change of the acceptor's state was cut off") from error

    def _fail(self, error: StoreError) -> StoreError:
        """End this life, and return the error to raise."""
        if not isinstance(error, StoreDamaged) and not self._life.ended.is_set():
            self._trouble.note(_NOT_SERVING, str(error))
        self._life.end(str(error))
        self._written.unpark_all()
        self._room.unpark_all()
        return error

    # --- the disk ----------------------------------------------------------------------

    async def durable(self, client: bytes = b"") -> None:
        """Wait until all that was answered before the call is on disk. One write serves all.

        Args:
            client: the id of the client that waits.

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
        """Write a record with all frames that were answered since the last one."""
        self._writing = True
        try:
            if not self._alone:
                # Tasks that have received frames by now answer them first, and share this record.
                await trio.lowlevel.cancel_shielded_checkpoint()
            journal.add(self._record.take(self.acceptor.keep))
            number = journal.number
            self._turn()
            began = trio.current_time()
            if self._write_time < QUICK_FLUSH:
                journal.sync()
            else:
                await self._in_thread(journal.sync)
            # A moving average: one slow write does not mean that the next one is slow.
            took = trio.current_time() - began
            self.counters.add_sync(took)
            self._write_time += _SMOOTHING * (took - self._write_time)
            # One quick write proves a quick disk. The slower ones may have waited for a CPU.
            self._write_time = min(self._write_time, took)
            self._durable = number
        except StoreError as error:
            self._fail(error)
        except Exception as error:  # noqa: BLE001 - raised again, as one that nobody contains
            self._abort(error)
        finally:
            self._writing = False
            self._written.unpark_all()

    async def _in_thread(self, function: Callable[..., None], *args: object) -> None:
        """Run a function in a thread, to its end: other tasks wait for it, too."""
        with trio.CancelScope(shield=True):
            try:
                await trio.to_thread.run_sync(function, *args, limiter=self._threads)
            except RuntimeError:  # the system has no thread left
                function(*args)

    @property
    def _must_turn(self) -> bool:
        """Whether the files of the journal must turn before another record."""
        return self._journal is not None and (
            self._journal.full
            or self._record.requests_since_rotation >= self._journal.share * MAX_DIRTY_KEYS
        )

    def _turn(self, *, early: bool = False) -> None:
        """Let the files of the journal turn if they must or ``early``, once the last is saved."""
        if (early or self._must_turn) and not self._saving.is_set():
            assert self._journal is not None
            self._journal.rotate()
            self._keys.begin_checkpoint()
            self._record.on_rotation()
            self._last = self._journal.number
            self._saving.set()

    async def run_maintenance(self) -> NoReturn:
        """Save keys, and open the storage again after each failure, until cancelled.

        Raises:
            StoreDamaged: what is on disk is not what was written there. The acceptor must not go
                on. The error comes in an exception group.
        """
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._save)
                nursery.start_soon(self._write_hints)
                nursery.start_soon(self._maintain_store)
                try:
                    await self._life.ended.wait()
                finally:
                    self._answers.log_server.close()
                nursery.cancel_scope.cancel()
            while self._writing:
                await self._written.park()
            while self._life.ended.is_set():
                await trio.sleep(REPAIR_INTERVAL)
                try:
                    await self._in_thread(self._open)  # meanwhile, clients hear why they must wait
                except StoreDamaged:
                    raise
                except StoreError as error:
                    self._life.why = str(error)
                    self._trouble.note(_NOT_SERVING, str(error))
            self._trouble.end()
            # Nobody repeats what it was told of chosen proposals, so it has to catch up.
            self.acceptor.missed_unknown = True

    async def _save(self) -> None:
        """Save the keys that had changed when the journal turned, after each turn.

        If that fails, because the disk is full for example, the journal has all that is not saved.
        So the acceptor goes on until the journal is full as well.
        """
        while True:
            await self._saving.wait()
            try:
                while reason := self._keys.backlog():
                    self._trouble.note(_NOT_SAVING, reason)
                    await trio.sleep(_BACKLOG_POLL)
                await self._save_all()
            except StoreDamaged as error:
                raise self._fail(error) from None
            except StoreError as error:
                if self.full:
                    self._fail(error)
                    return
                self._trouble.note(_NOT_SAVING, str(error))
                self._keys.restart_checkpoint()
                await trio.sleep(REPAIR_INTERVAL)
                continue
            if self._trouble.reason(_NOT_SERVING):  # it has refused commits, too
                self.acceptor.missed_unknown = True
            self._trouble.end()
            self._refuse_at = math.inf
            self._keys.end_checkpoint()
            self._saving = trio.Event()
            self._turn()
            self._room.unpark_all()

    async def _save_all(self) -> None:
        """Save the keys of the last turn, while others are served.

        For each further change, two versions are saved: a change leaves no more than that to save.
        So saving keeps up with any writers.
        """
        before = self._record.requests_since_rotation
        while self._keys.write_checkpoint(
            CHECKPOINT_STEP_VERSIONS + 2 * (self._record.requests_since_rotation - before)
        ):
            before = self._record.requests_since_rotation
            await trio.lowlevel.checkpoint()
        await self._in_thread(self._keys.flush_checkpoint, self._last)

    async def _maintain_store(self) -> None:
        """Run the upkeep of the store. If the disk fails, checkpoints notice that and report it."""
        while self._journal is not None:
            try:
                await self._answers.upkeep.run(self._in_thread, lambda: self.is_busy)
            except* StoreDamaged as group:
                damage = next(leaves(group))
                assert isinstance(damage, StoreDamaged)
                raise self._fail(damage) from None
            except* StoreError:
                await trio.sleep(REPAIR_INTERVAL)

    async def _write_hints(self) -> None:
        """Write regularly what no client waits for, and forget unused queues and feeds."""
        while True:
            await trio.sleep(HINT_FLUSH_INTERVAL)
            self.writer_queues.sweep()
            self.watches.sweep()
            self._answers.sweep()
            self.is_busy, self._recent_requests = self._recent_requests > _IDLE_REQUESTS, 0
            with suppress(StoreError):  # then the storage is opened anew
                await self.durable()
                self._turn(early=self._keys.wants_checkpoint())
