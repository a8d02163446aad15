"""The calls of one client, in terms of versions and encoded values.

Users call `paxoskv.kv` instead, which deals in values and entries. `paxoskv.client._rounds` carries
the calls to the acceptors.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from enum import Enum
from functools import partial
from random import Random
from threading import get_ident
from typing import Any, Final, Literal, TypeAlias

import trio

from ..errors import ProtocolError, TooLarge, Unavailable
from ..identity import Address, Epoch
from ..leases import lease_of
from ..limits import MAX_VERSION
from ..paxos.appender import Appender
from ..paxos.ballots import Ballots
from ..paxos.messages import (
    END,
    NO_TOP,
    Compacted,
    Instance,
    Proposal,
    ProposalId,
)
from ..paxos.operation import (
    PROPOSER,
    VALUE,
    VERSION,
    Done,
    Indeterminate,
    Known,
    Latest,
    same_proposal,
    to_known,
    to_latest,
)
from ..paxos.proposer import Proposer
from ..paxos.requests import ACCEPT, FIND, READ, SCAN, Array
from ..paxos.scanner import Merged, Scanner
from ..tasks import background_nursery, map_concurrently
from ..values import to_entry
from ..wire.tls import Connect
from ._call import CONFIRMED, UNFINISHED, Call, Outcome
from ._rounds import Rounds
from ._turns import KeyLocks, Turns
from ._version_cache import VersionCache
from ._watching import Watching
from .cluster import Cluster


class Nothing(Enum):
    """What a function returns if there is nothing to write."""

    NOTHING = "nothing"


NOTHING: Final = Nothing.NOTHING

Computed: TypeAlias = bytes | Literal[Nothing.NOTHING] | None

Compute: TypeAlias = Callable[[Known | None], Computed | Coroutine[Any, Any, bytes]]
"""Computes the next value (None: a tombstone) from the latest version, None if there is none.

It may be a coroutine function. Meanwhile the call keeps the turn to write the key."""


@asynccontextmanager
async def open_client(
    addresses: tuple[Address, ...],
    timeout: float,
    rng: Random,
    *,
    fast: bool = True,
    courtesy: bool = True,
    encrypt: Connect | None = None,
    pinned: tuple[bytes, Epoch] | None = None,
) -> AsyncIterator[Client]:
    """Open a client for the time of an ``async with`` block. The arguments are :class:`Client`'s.

    At the end of the block, calls that still wait raise ``trio.ClosedResourceError``. Then the last
    commits are sent, but not after an error: if that was cancelled, the error would be lost.
    """
    async with background_nursery(lambda: client.close()) as nursery:
        client = Client(
            addresses,
            timeout,
            rng,
            nursery,
            fast=fast,
            courtesy=courtesy,
            encrypt=encrypt,
            pinned=pinned,
        )
        try:
            yield client
        finally:
            client.close()
        await client.rounds.send_commits()


class Client:
    """A client of one cluster. Any number of tasks may use it.

    Every call may raise :class:`Unavailable`, ``WrongCluster``, ``ProtocolError`` and
    ``trio.ClosedResourceError``. A call that is cancelled leaves nothing behind, except what it may
    have proposed.

    Args:
        addresses: the addresses of one or more acceptors.
        timeout: how long a call may take, in seconds.
        rng: draws the lengths of pauses.
        nursery: where the links and the rounds run.
        fast: whether writes may begin at ballot 0.
        courtesy: whether the client waits in line to write a key that other clients write as well.
        encrypt: encrypts each new connection; None: they are not encrypted.
        pinned: the id of the only cluster to talk to, and an epoch of it; None: the addresses
            decide.

    Attributes:
        cluster: the acceptors, and the links to them.
        rounds: carries the calls.
        watching: waits for news.
        timeout: the argument.
    """

    def __init__(
        self,
        addresses: tuple[Address, ...],
        timeout: float,
        rng: Random,
        nursery: trio.Nursery,
        *,
        fast: bool = True,
        courtesy: bool = True,
        encrypt: Connect | None = None,
        pinned: tuple[bytes, Epoch] | None = None,
    ) -> None:
        self.cluster = Cluster(addresses, nursery, rng, self._links_changed, encrypt, pinned)
        self._ballots = Ballots(self.cluster.me)
        self.rounds = Rounds(self.cluster, self._ballots, rng, timeout, nursery, fast=fast)
        self.watching = Watching(self.cluster, self.rounds, timeout, nursery)
        self.timeout = timeout
        self._thread = get_ident()  # a thread has one `trio.run`, and closes the client in it
        self._clock = trio.lowlevel.current_clock()  # kept, for each call asks it
        self._version_cache = VersionCache()
        self._key_locks = KeyLocks()
        self._turns = Turns(
            self.cluster,
            self._version_cache,
            self._key_locks,
            nursery,
            self.rounds.grace_period,
            self.rounds.notices,
            enabled=courtesy,
        )
        # Whether the last key that the client knew nothing of was new. Then a put to another such
        # key bets that this one is new, too.
        self._creating = False

    def _links_changed(self) -> None:
        self.rounds.links_changed()
        self.watching.links_changed()
        self._turns.links_changed()

    def close(self) -> None:
        """End the calls that still wait. No new one can begin."""
        self.rounds.close()
        self.watching.end()
        self._turns.close()

    def begin(self) -> float:
        """Check that a call can begin, and return when it must have ended.

        Raises:
            RuntimeError: another thread calls.
            trio.ClosedResourceError, PaxosKVError: as :meth:`.Rounds.check_open`.
        """
        if get_ident() != self._thread:
            raise RuntimeError(
                "this client belongs to the thread that opened it; paxoskv.sync has one for all"
            )
        if self.rounds.refusal is not None:
            self.rounds.check_open()
        return self._clock.current_time() + self.timeout

    # --- turns -------------------------------------------------------------------------

    async def _wait_for_key_lock(
        self, name: str, key: str, deadline: float, *, is_read: bool = False
    ) -> None:
        """Wait until the earlier calls of this client have written a key.

        Args:
            name: what error messages call the call.
            key: the key.
            deadline: when the call must have ended.
            is_read: whether it is a read; see :class:`.KeyLocks`.

        Raises:
            Unavailable: the turn did not come in time, so the call has written nothing.
        """
        with trio.move_on_at(deadline) as waiting:
            await self._key_locks.wait(key, is_read=is_read)
        if waiting.cancelled_caught:
            what = "another write of this client to the key"
            raise self.rounds.too_late(f"{name} {key!r}", what)

    async def _wait_for_turn(self, name: str, key: str, deadline: float) -> float | None:
        """Wait for the turn among the clients that write a :attr:`~.Turns.contended` key.

        Returns:
            What :meth:`.Turns.take` returns, for :meth:`_end_turn`.

        Raises:
            Unavailable: the turn did not come in time. This attempt has written nothing.
        """
        turn = await self._turns.take(key, deadline)
        if turn is not None and turn >= deadline:
            what = "its turn among the clients that write the key"
            raise self.rounds.too_late(f"{name} {key!r}", what)
        return turn

    def _end_turn(
        self, call: Call, chosen: Known | None, turn: float | None, *, beaten: bool
    ) -> None:
        """Take note of other writers, and pass on the turn among clients.

        Args:
            call: the call that has proposed.
            chosen: what is chosen for the version; None: it was dropped, or is too old.
            turn: what :meth:`_wait_for_turn` returned to the call.
            beaten: whether it means that others write the key if another proposal has won.
        """
        operation = call.operation
        key = call.key
        won = chosen is not None and call.known is not None and same_proposal(chosen, call.known)
        if isinstance(operation, Proposer | Appender):
            others = chosen is None or chosen[PROPOSER] != self.cluster.me
            duelled = operation.lost > 0 and (won or others)
            if operation.contended or duelled or (beaten and others):
                self._turns.mark_contended(key)
        self._turns.end(key, turn, chosen if won else None)

    # --- one version -------------------------------------------------------------------

    async def decide(self, name: str, key: str, ver: int, value: bytes | None) -> Known | Compacted:
        """Propose a value for a version, and return what is chosen there.

        Args:
            name: what error messages call this.
            key: the key.
            ver: the version.
            value: the value; None: a tombstone.

        Returns:
            The chosen proposal, or :class:`Compacted` if the version was dropped.
        """
        deadline = self.begin()
        if not self._key_locks.try_acquire(key):
            await self._wait_for_key_lock(name, key, deadline)
        try:
            turn = None
            if key in self._turns.contended:
                turn = await self._wait_for_turn(name, key, deadline)
            known = self._version_cache.known(key)
            if known is not None and known[VERSION] == ver:
                self._turns.end(key, turn, None)
                await trio.lowlevel.checkpoint()  # a caller that repeats this must let others run
                return known
            own, accept = self._fast_accept(key, ver, value, append=False)
            call = Call(name, accept, own, deadline)
            done = await self.rounds.perform(call)
            # That an old version is taken does not show that other clients write the key now.
            is_new = known is None or known[VERSION] < ver
            if not isinstance(done, Done):
                chosen = own
            elif isinstance(done.result, Compacted):
                self._end_turn(call, None, turn, beaten=is_new)
                return await self._up_to_date(key, done.result, deadline)
            else:
                chosen = to_known(ver, done.result)
            if done is not CONFIRMED or turn is not None:
                self._end_turn(call, chosen, turn, beaten=is_new)
            self._version_cache.keep(key, chosen)
            return chosen
        finally:
            self._key_locks.release(key)

    def _fast_accept(
        self, key: str, ver: int, value: bytes | None, *, append: bool
    ) -> tuple[Known, Array]:
        """Return a new proposal of this client, and the Accept for it at ballot 0."""
        serial = self._ballots.serial()
        own = ver, self.cluster.me, serial, value
        return own, (ACCEPT, key, ver, 0, None, serial, value, append)

    async def decide_exclusively(
        self, key: str, ver: int, proposal: Proposal
    ) -> Proposal | Compacted:
        """Make a new proposal for a version, and return what is chosen there.

        This begins with phase 1. After an Accept at ballot 0, a dropped version would leave the
        outcome open, however long ago it was dropped.

        Returns:
            The chosen proposal; or :class:`Compacted`, and then this one was never chosen.

        Raises:
            Unavailable: also if the version was dropped after the proposal may have been chosen.
        """
        call, decision = await self._propose("set", key, ver, proposal)
        assert isinstance(call.operation, Proposer)
        assert decision is not None, "there was something to propose"
        if isinstance(decision, Proposal):
            self._version_cache.keep(key, to_known(ver, decision))
        elif call.operation.maybe is not None:
            raise Unavailable(
                f"{call.what}: the version was dropped while it was being written",
                to_entry(key, ver, proposal.value),
                proposal,
            )
        return decision

    async def settle(
        self, key: str, ver: int, proposal: Proposal | None
    ) -> Proposal | Compacted | None:
        """Decide a version with a proposal that was made before, and return what is chosen.

        Without a proposal, the result may be None: then nothing was chosen so far, and no vote that
        was asked for so far can change that.
        """
        _, decision = await self._propose("settle", key, ver, proposal)
        return decision

    async def _propose(
        self, name: str, key: str, ver: int, proposal: Proposal | None
    ) -> tuple[Call, Proposal | Compacted | None]:
        """Run both phases for a version. Return the call, and what became of the version."""
        deadline = self.begin()
        begin = partial(Proposer, Instance(key, ver), proposal)
        if not self._key_locks.try_acquire(key):
            await self._wait_for_key_lock(name, key, deadline)
        try:
            call = Call(name, (READ, key, ver), None, deadline, begin=begin)
            return call, await self._decision(call)
        finally:
            self._key_locks.release(key)

    def proposal(self, value: bytes) -> Proposal:
        """Return a new proposal of this client, for :meth:`settle` and its like."""
        return Proposal(ProposalId(self.cluster.me, self._ballots.serial()), value)

    async def read(self, key: str, ver: int) -> Proposal | Compacted | None:
        """Read one version (rule R6).

        Returns:
            The chosen proposal, None if nothing is chosen yet, or :class:`Compacted` if the version
            was dropped.
        """
        call = Call("get", (READ, key, ver), None, self.begin(), writes=False)
        decision: Proposal | Compacted | None = await self._decision(call)
        return decision

    async def _decision(self, call: Call) -> Any:
        """Carry a call about one version to its end, and return what became of the version."""
        done = await self.rounds.perform(call)
        if done is UNFINISHED:
            done = await self._finish(call)
        if not isinstance(done, Done):
            return None  # no acceptor of a quorum has voted
        if isinstance(done.result, Compacted):
            return await self._up_to_date(call.key, done.result, call.deadline)
        return done.result

    async def _finish(self, call: Call) -> Done[Any] | Outcome:
        """Repeat a look-up that must finish a version which others have begun to write.

        That is to write. So it takes the turn to write the key, and looks again: meanwhile, another
        call of this client may have decided that version.
        """
        key = call.key
        if not self._key_locks.try_acquire(key):
            await self._wait_for_key_lock(call.name, key, call.deadline, is_read=True)
        try:
            return await self.rounds.perform(Call(call.name, call.first, call.known, call.deadline))
        finally:
            self._key_locks.release(key)

    async def _up_to_date(self, key: str, dropped: Compacted, deadline: float) -> Compacted:
        """Put the latest version into a ``Compacted`` answer, and return it.

        The acceptor that sent the answer may not know that version yet.
        """
        try:
            latest = await self._look_up("get", key, deadline, writes=True)
        except Unavailable:
            return dropped  # that the version was dropped is certain all the same
        if latest is None or latest[VERSION] < dropped.latest:
            raise ProtocolError(f"nobody else knows version {dropped.latest} of {key!r}")
        return dropped._replace(latest=latest[VERSION], proposal=to_latest(latest).proposal)

    # --- the latest version --------------------------------------------------------------

    async def get(self, key: str) -> Known | None:
        """Find the latest version of a key (rule R6).

        Usually the client remembers that version, and a quorum only says that it has none newer.

        Returns:
            The version with its proposal; None: the key has no version.
        """
        return await self._look_up("get", key, self.begin())

    async def _look_up(
        self, name: str, key: str, deadline: float, *, writes: bool = False
    ) -> Known | None:
        known = self._version_cache.known(key)
        request = FIND, key, END, NO_TOP if known is None else known[VERSION]
        call = Call(name, request, known, deadline, writes=writes)
        done = await self.rounds.perform(call)
        if done is UNFINISHED:
            done = await self._finish(call)
        if not isinstance(done, Done):
            return known
        if done.result is None:
            return None
        found = to_known(*done.result)
        self._version_cache.keep(key, found)
        return found

    async def newer(self, key: str, ver: int) -> Known:
        """Wait until a version of a key above ``ver`` is chosen.

        Returns:
            The latest version that the client hears of, with its proposal.

        Raises:
            Unavailable: there was no quorum for as long as a call may take.
        """
        self.begin()
        known = self._version_cache.known(key)
        if known is not None and known[VERSION] > ver:
            await trio.lowlevel.checkpoint()
            return known
        news = await self.watching.newer(key, ver)
        self._version_cache.keep(key, news)
        return news

    async def find(self, key: str, below: int = END, name: str = "get") -> Latest | None:
        """Find the latest version of a key, or the highest below ``below`` that is kept (rule R6).

        Args:
            key: the key.
            below: look only below this version.
            name: what error messages call this.

        Returns:
            The version and its proposal; None: there is no such version.
        """
        call = Call(name, (FIND, key, below, NO_TOP), None, self.begin(), writes=False)
        done = await self.rounds.perform(call)
        if done is UNFINISHED:
            done = await self._finish(call)
        if not isinstance(done, Done) or isinstance(done.result, Compacted):
            return None
        found: Latest | None = done.result
        return found

    async def history(self, key: str) -> list[Latest]:
        """Return the versions of a key that are still kept, oldest first.

        Each is found by a call of its own, with a timeout of its own: there may be many.
        """
        versions: list[Latest] = []
        below = END
        while below > 0:
            found = await self.find(key, below, "history of")
            if found is None:
                break
            versions.append(found)
            below = found.ver
        return versions[::-1]

    async def append(
        self, name: str, key: str, compute: Compute, *, blind: bool = False
    ) -> Known | None:
        """Write the version after the latest, with a value computed from the latest (rule R7).

        Args:
            name: what error messages call this.
            key: the key.
            compute: computes the next value. It is called again for each version that another
                proposal wins. If it returns ``NOTHING`` or raises, that counts only for a version
                that was looked up. If it was not, the call looks it up and tries again.
            blind: whether the value does not depend on the latest version.

        Returns:
            What was written; None: there was nothing to write.
        """
        deadline = self.begin()
        if not self._key_locks.try_acquire(key):
            await self._wait_for_key_lock(name, key, deadline)
        try:
            return await self._append(name, key, compute, deadline, blind=blind)
        finally:
            self._key_locks.release(key)

    async def _append(
        self, name: str, key: str, compute: Compute, deadline: float, *, blind: bool
    ) -> Known | None:
        """Try one version after the other, until the own proposal wins one."""
        beaten = False  # whether another proposal has won the last one
        sure = False  # whether `known` was the latest version at some moment during the call
        known = None  # kept here, because other calls may push it out of the cache
        while True:
            turn = None
            if key in self._turns.contended:
                turn = await self._wait_for_turn(name, key, deadline)
            cached = self._version_cache.known(key)
            if known is None or (cached is not None and cached[VERSION] > known[VERSION]):
                known = cached
            if known is None and not sure and not (blind and self._creating):
                known, sure = await self._look_up(name, key, deadline, writes=True), True
                self._creating = known is None
            try:
                value = compute(known)
                if type(value) is not bytes and isinstance(value, Coroutine):
                    value = await value
            except Exception:
                if sure:
                    raise
                value = NOTHING
            if value is NOTHING:
                self._turns.end(key, turn, None)
                if sure:
                    return None
                known, sure = await self._look_up(name, key, deadline, writes=True), True
                continue
            ver = 0 if known is None else known[VERSION] + 1
            if ver > MAX_VERSION:
                raise TooLarge(f"no version of {key!r} is left after {MAX_VERSION}")
            own, accept = self._fast_accept(key, ver, value, append=True)
            call = Call(name, accept, own, deadline)
            done = await self.rounds.perform(call)
            chosen = self._latest_of(call, done.result) if isinstance(done, Done) else own
            sure = False  # what another proposal has won may be an old version
            if chosen is not None:
                self._version_cache.keep(key, chosen)
            # To be beaten once may only mean that the client knew an old version.
            if done is not CONFIRMED or turn is not None:
                self._end_turn(call, chosen, turn, beaten=beaten)
            if chosen is not None and same_proposal(chosen, own):
                # This may free a lock. If there are turns, passing one on tells of it.
                if not blind and turn is None and lease_of(value) is not None:
                    self.rounds.notices.flush()
                return chosen
            if chosen is not None and chosen[VERSION] < call.top:  # perhaps there are many more
                known, sure = await self._look_up(name, key, deadline, writes=True), True
            beaten = True
            self._creating = self._creating and ver > 0  # otherwise it was a bet, and lost

    def _latest_of(self, call: Call, found: Latest | Indeterminate | None) -> Known | None:
        """Return the latest version that an append has found.

        Raises:
            Unavailable: it cannot tell whether its own proposal is, or will be, chosen.
        """
        if not isinstance(found, Indeterminate):
            return None if found is None else to_known(*found)
        key, own = call.key, call.known
        assert own is not None
        if found.latest is not None:
            self._version_cache.keep(key, to_known(*found.latest))  # the next call begins behind it
        absent = self.cluster.absent(())
        raise Unavailable(
            f"{call.what}: later versions came about while version {own[VERSION]} was being "
            f"written{absent and '; '}{absent}",
            to_entry(key, own[VERSION], own[VALUE]),
            to_latest(own).proposal,
        )

    # --- many keys -----------------------------------------------------------------------

    async def page(
        self, prefix: str, after: str, *, live: bool = False
    ) -> tuple[dict[str, Latest | ProtocolError], str | None]:
        """Read one page of the keys that begin with ``prefix`` and come after ``after``.

        If ``live``, keys that are deleted may be left out, and then cost no time.

        Returns:
            The latest version of each key, in key order, or the error if it cannot be found: one
            such key does not hide the others. And the key after which the next page begins, or None
            if this was the last page.
        """
        deadline = self.begin()
        begin = partial(Scanner, prefix, after, live=live)
        call = Call("scan of", (SCAN, prefix, after), None, deadline, begin=begin)
        done = await self.rounds.perform(call)
        assert isinstance(done, Done), "a scan has no usual answer"
        merged: Merged = done.result
        found: dict[str, Latest | ProtocolError | None] = {**merged.settled}

        async def find(key: str) -> None:
            try:
                known = await self._look_up("get", key, deadline)
                found[key] = None if known is None else to_latest(known)
            except ProtocolError as error:
                found[key] = error

        await map_concurrently(find, merged.open)
        page = {key: latest for key, latest in sorted(found.items()) if latest is not None}
        return page, merged.after
