"""When a call may write a key: after this client's earlier writes, and in turn with other clients.

Each call that writes is one ``with`` block of a :class:`Write`, which owns the key's lock and the
turn (:mod:`._queueing`). That affects only speed: without it, the call would be as safe, and duel.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Self

import trio

from paxoskv._base.naming import call_name
from paxoskv._base.tasks import current_caller
from paxoskv.client._version_cache import VersionCache
from paxoskv.client.links.cluster import Cluster
from paxoskv.client.rounds.call import Call, Deadline
from paxoskv.client.rounds.driver import Rounds
from paxoskv.errors import Denied, Unavailable
from paxoskv.limits import MAX_CONTENDED_KEYS, TURN_TIMEOUT
from paxoskv.paxos.appender import Appender
from paxoskv.paxos.operation import PROPOSER, VERSION, Known, same_proposal
from paxoskv.paxos.proposer import Proposer

from ._contest import Contests
from ._coordinators import Coordinators
from ._key_locks import KeyLocks, Reservations
from ._queueing import Turns
from ._retries import Retries, Retry
from ._set_loop import SetLoop
from .state import Patience


class Contention:
    """What the writes of one client share. The arguments are those of :class:`.Turns`.

    Attributes:
        retries: the keys that callers have set while they were contended, the stalest first.
        computing: the keys whose lock is held by a call that runs a function of its caller.
        reservations: the keys whose turn a ``get`` has kept for its caller's ``set``.
    """

    def __init__(
        self,
        cluster: Cluster,
        cache: VersionCache,
        rounds: Rounds,
        nursery: trio.Nursery,
        *,
        enabled: bool,
    ) -> None:
        self.cluster, self.cache, self.rounds = cluster, cache, rounds
        self.locks, self.coordinators = KeyLocks(), Coordinators(cluster, rounds)
        self.turns = Turns(
            cluster, cache, self.locks, self.coordinators, nursery, rounds, enabled=enabled
        )
        self.contests = Contests(cluster, cache, self.turns, self.coordinators, rounds, nursery)
        self.retries: dict[str, Retries] = {}
        self.computing: set[str] = set()
        self.reservations = Reservations(nursery)

    def retries_of(self, key: str) -> Retries | None:
        """Return who may be trying to set a key again, for a ``get`` or ``set`` that begins."""
        retries, is_stale = self.retries[key], self.turns.loop_of(key) is None
        if trio.current_time() >= retries.until or (is_stale and not retries.has_rivals):
            del self.retries[key]
            return None
        return retries

    def remember_set(self, key: str, reader: Retry | None, won: int | None) -> None:
        """Record the end of a caller's set; see :meth:`.Retries.end_set`."""
        now = trio.current_time()
        retries = self.retries.pop(key) if key in self.retries else Retries(now)
        self.retries[key] = retries
        retries.end_set(current_caller(), now, reader, won)
        if len(self.retries) > MAX_CONTENDED_KEYS:
            del self.retries[next(iter(self.retries))]

    def is_delayed_by_writers(self, key: str) -> bool:
        """Return whether a slow write of a key is waiting for other writers, not for a quorum."""
        if key not in self.turns.contended:
            return False
        answering = self.cluster.answered_since(trio.current_time() - TURN_TIMEOUT)
        if self.turns.was_queued(key):  # while it queues, the client asks the acceptors nothing
            answering = {each for each, link in self.cluster.links.items() if link.responsive}
        return self.cluster.quorums.reached(answering)

    def note_rivals(self, call: Call, chosen: Known | None, *, loss_is_contention: bool) -> None:
        """Record whether a call has met other writers of its key.

        Args:
            call: the call that has proposed.
            chosen: what is chosen for the version; None: the version is compacted or too old.
            loss_is_contention: whether losing to another client shows that the key is contended.
        """
        operation = call.operation
        if not isinstance(operation, Proposer | Appender):
            return
        won = chosen is not None and call.known is not None and same_proposal(chosen, call.known)
        others = chosen is None or chosen[PROPOSER] != self.cluster.me
        if loss_is_contention and others:
            self.turns.mark_lost(call.key, 1 + max(call.top - operation.instance.ver, 0))
        elif operation.contended or (operation.lost > 0 and (won or others)):
            self.turns.mark_contended(call.key)


class Write:
    """One call that writes a key. The end of its block releases the key's lock, and ends its turn.

    The waits raise ``Unavailable`` at the deadline. The current attempt has then written nothing.

    Attributes:
        written: the version that the call has written, if any; see :meth:`.Turns.end`.
    """

    __slots__ = ("_has_lock", "_hold", "_shared", "deadline", "key", "name", "written")

    def __init__(self, shared: Contention, name: str, key: str, deadline: Deadline) -> None:
        self.name, self.key, self.deadline = name, key, deadline
        self.written: Known | None = None
        self._shared = shared
        self._has_lock, self._hold = False, 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._has_lock:
            self._shared.locks.release(self.key)
            if self.key in self._shared.turns.contended:
                self._shared.turns.end(self.key, self.written, self._hold)

    async def lock(self, *, is_read: bool = False) -> None:
        """Acquire the key's lock, unless the call has it.

        A read has priority. It goes on without the lock while the holder waits for its turn or for
        its caller's function, which may take seconds.
        """
        shared, key = self._shared, self.key
        if self._has_lock or shared.locks.try_acquire(key):
            self._has_lock = True
        elif not (is_read and (key in shared.computing or shared.turns.is_queued(key))):
            with trio.move_on_at(self.deadline) as waiting:
                wait = partial(shared.locks.wait, key, is_read=is_read)
                self._has_lock = await shared.rounds.until_closed(wait)
            if waiting.cancelled_caught:
                raise self._too_late("another write of this client to the key")

    async def take_turn(self, patience: Patience) -> bool:
        """Wait for the turn if the key is contended. The result is that of :meth:`.Turns.take`."""
        turns = self._shared.turns
        has_turn = self.key in turns.contended and await turns.take(
            self.key, self.deadline, patience
        )
        if has_turn and trio.current_time() >= self.deadline:
            raise self._too_late("its turn among the clients that write the key")
        return has_turn

    def _too_late(self, awaited: str) -> Exception:
        what = call_name(self.name, self.key)
        return self._shared.rounds.too_late(what, self.deadline.timeout, awaited)


class ReadInTurn(Write):
    """The ``get`` of an armed caller (:mod:`._retries`), which keeps the turn for its ``set``.

    It does not keep the key's lock: writes that were called before that ``set`` must go first.
    """

    __slots__ = ()

    async def read(
        self, latest: Known | None, hold: float, look_up: Callable[[], Awaitable[Known | None]]
    ) -> Known | None:
        """Wait for the turn, and return the version that is the latest then.

        Args:
            latest: what the call has read already. It is the result if the wait takes too long.
            hold: for how many seconds to keep the turn afterwards.
            look_up: reads the key again, under its lock.
        """
        shared, key = self._shared, self.key
        left = min(self.deadline, trio.current_effective_deadline()) - trio.current_time()
        with trio.move_on_after(max(left / 2, 0)), suppress(Unavailable, Denied):
            shared.cluster.demand(self.name, key, write=True)  # a Turn needs that right
            await shared.rounds.until_closed(shared.reservations.acquire, key)
            try:
                await self.lock()
                shared.turns.mark_if_stale(key)
                await self.take_turn(Patience(work=hold))
                # If versions are skipped, the one that came with the turn was never the latest.
                if shared.cache.known(key) != latest or shared.turns.is_out_of_turn(key):
                    latest = await look_up()
                shared.rounds.check_open()
                self._hold = hold
            finally:
                shared.reservations.release_after(key, self._hold)
        return latest


class SetWrite(Write):
    """A write of a given version, which another client may win while the call waits.

    Args:
        by_user: whether the version may come from a ``get`` of the user's program.
    """

    __slots__ = ("_by_user", "_loop", "_reader", "_ver")

    def __init__(
        self, shared: Contention, name: str, key: str, deadline: Deadline, ver: int, by_user: bool
    ) -> None:
        super().__init__(shared, name, key, deadline)
        self._ver, self._by_user = ver, by_user
        self._loop: SetLoop | None = None
        self._reader: Retry | None = None
        if key in shared.turns.contended or key in shared.retries:
            self._recognize_caller()

    def _recognize_caller(self) -> None:
        """Find out whether a ``get`` has taken the turn for the call, or it continues a loop."""
        shared, key, ver, now = self._shared, self.key, self._ver, trio.current_time()
        retries = shared.retries_of(key) if self._by_user and key in shared.retries else None
        if retries:
            shared.turns.mark_if_stale(key)
            shared.reservations.release_now(key)
        loop = shared.turns.loop_of(key)
        is_in_loop = loop is not None and loop.begin_set(now, ver)
        if retries:
            self._reader = retries.begin_set(current_caller(), now, ver, is_in_loop=is_in_loop)
        if is_in_loop and (self._reader is None or not self._reader.took_turn):
            self._loop = loop

    def __exit__(self, *_: object) -> None:
        shared, key, ver = self._shared, self.key, self._ver
        if key in shared.turns.contended:
            known, now = shared.cache.known(key), trio.current_time()
            latest = ver if known is None else known[VERSION]
            shared.turns.contended[key].loop.end_set(now, ver, latest, shared.turns.pace.retry_time)
            if self._by_user:
                shared.remember_set(key, self._reader, None if self.written is None else ver)
        super().__exit__()

    async def wait(self) -> Known | None:
        """Wait until the call may propose, or return the winner of its version.

        :mod:`._contest` explains when a set leaves the queue.
        """
        shared, key, ver, loop = self._shared, self.key, self._ver, self._loop
        self._has_lock = shared.locks.try_acquire(key)
        if not self._has_lock and key not in shared.turns.contended:
            await self.lock()
        winner = shared.cache.at(key, ver) if loop is None else None
        if winner is None and key in shared.turns.contended:
            async with shared.contests.waiting(key, ver, loop) as contest:
                await self.lock()
                left = self.deadline - trio.current_time()
                work = 0.0 if loop is None else loop.work
                await self.take_turn(Patience.of_set(left, shared.turns.pace, work))
            winner = contest.winner
        if winner is not None:
            await trio.lowlevel.checkpoint()  # or a loop of such calls would block other tasks
            self.end(None)
        elif not self._has_lock:
            await self.lock()
        return winner

    def end(self, written: Known | None) -> None:
        """Record what the call has written; None: it has lost its version."""
        self.written = written
        if written is None and self._loop is not None:
            self._hold = self._loop.hold(self._shared.turns.pace.retry_time)
