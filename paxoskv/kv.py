"""What users of the library call: :func:`open_kv` and :class:`KV`."""

from __future__ import annotations

import math
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from inspect import iscoroutinefunction
from random import Random
from ssl import SSLContext
from typing import Any, Literal, TypeVar

import trio

from ._watch import PrefixWatch, Watch
from .arguments import (
    check_int,
    check_key,
    check_prefix,
    check_timeout,
    check_ttl,
    check_version,
    check_wait,
)
from .client.client import NOTHING, Client, Compute, Nothing, open_client
from .entry import Entry
from .errors import Compacted, ProtocolError, Unavailable, VersionTaken
from .identity import Address, parse_addresses
from .leases import alike, bare, leased
from .limits import DEFAULT_TIMEOUT
from .locks import Block, LeaseManager, check_owner, contenders, keep, lock, open_lease_manager
from .members import change_members, current_epoch
from .members.compaction import compact
from .paxos import messages
from .paxos.operation import Known, Latest, to_known
from .tasks import Protected
from .values import PLAIN, decode_value, encode_value, to_entry
from .wire.tls import Connect, connecting

DecisionT = TypeVar("DecisionT")


def open_kv(
    addresses: Iterable[str],
    *,
    timeout: float = DEFAULT_TIMEOUT,
    rng: Random | None = None,
    fast: bool = True,
    courtesy: bool = True,
    ssl_context: SSLContext | None = None,
) -> AbstractAsyncContextManager[KV]:
    """Open a client of a cluster, for the time of a block.

    This does not wait for the network. Each call waits, up to its timeout, until a quorum of
    acceptors answers. At the end of the block, calls that still wait raise
    ``trio.ClosedResourceError``. Then the client tells the acceptors which of the last writes are
    chosen, which takes ``COMMIT_TIMEOUT`` at most.

    Before that, its waiters leave the queues of locks, and blocks of :meth:`KV.lock` and
    :meth:`KV.keep` get 2 s at most to end. What one still holds then is not freed, but expires.

    A wrong argument raises at the call, before the block begins.

    Args:
        addresses: ``HOST:PORT`` of one or more acceptors of the cluster. The client learns the
            others from them. If you give several, it also finds the cluster while one is down.
        timeout: how many seconds a call may take before it raises :class:`Unavailable`;
            ``math.inf``: there is no limit.
        rng: draws the lengths of random pauses; a test may seed it.
        fast: whether writes may begin at ballot 0. They then take one round trip instead of two, if
            no other client writes the same version, and three quarters of the acceptors answer.
        courtesy: whether the client waits in line to write a key that other clients write as well,
            so that they do not hold each other up.
        ssl_context: has the certificates of the client, if the acceptors ask for TLS.

    Raises:
        TypeError: an argument has the wrong type.
        ValueError: an address is malformed, there is none, the timeout is not above zero, or the
            context is one for servers.
    """
    seconds = check_timeout(timeout)
    if rng is None:
        rng = Random()  # noqa: S311 - jitter
    elif not isinstance(rng, Random):
        raise TypeError(f"rng is a random.Random, not {type(rng).__name__}")
    for name, switch in (("fast", fast), ("courtesy", courtesy)):
        if not isinstance(switch, bool):
            raise TypeError(f"{name} is True or False, not {type(switch).__name__}")
    encrypt = connecting(ssl_context)
    return Protected(_open_kv(parse_addresses(addresses), seconds, rng, fast, courtesy, encrypt))


@asynccontextmanager
async def _open_kv(
    addresses: tuple[Address, ...],
    timeout: float,
    rng: Random,
    fast: bool,
    courtesy: bool,
    encrypt: Connect | None,
) -> AsyncIterator[KV]:
    async with (
        open_client(
            addresses, timeout, rng, fast=fast, courtesy=courtesy, encrypt=encrypt
        ) as client,
        open_lease_manager(client) as lease_manager,
    ):
        yield KV(client, lease_manager)


class KV:
    """A client of one cluster, for any number of tasks. :func:`open_kv` makes it.

    Every call may be cancelled at any time. The client goes on working, and its other calls notice
    nothing. If a write was cancelled or raised :class:`Unavailable`, it may have taken effect or
    not. To find out, repeat a ``set``, or pass the error of any write to :meth:`settle`. A write
    may also have taken effect if the client was closed meanwhile, or wrong acceptors answered.

    Besides the errors that its own description lists, any call may raise:

    - :class:`Unavailable`: the call did not end within its timeout, or cannot tell how it ended.
      ``.maybe`` is the entry that may have been written all the same.
    - :class:`WrongCluster`, :class:`ProtocolError`: the acceptors that answer do not belong to one
      cluster, speak another version of the protocol, or break its rules.
    - ``TypeError``, ``ValueError``, :class:`TooLarge`: an argument cannot be used, and nothing was
      sent. A put, an update or a delete also raises :class:`TooLarge` if the key has no version
      left, and then nothing was written.
    - ``trio.ClosedResourceError``: the client is closed.
    """

    def __init__(self, client: Client, lease_manager: LeaseManager) -> None:
        self._client = client
        self._lease_manager = lease_manager

    @property
    def rounds(self) -> int:
        """How many rounds this client has begun. Each sends one frame to all acceptors."""
        return self._client.rounds.count

    @property
    def attempts(self) -> int:
        """How many ballots the operations of this client have begun, ballot 0 included."""
        return self._client.rounds.attempts

    # --- one version of a key --------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def set(
        self, key: str, ver: int, val: Any, *, ttl: float | None = None, exclusive: bool = False
    ) -> Entry:
        """Write a version of a key, once and for all.

        Writing the same value again succeeds, so a call of unknown outcome may be
        repeated (rule R11). But so two clients that read 0 and both set 1 both succeed, and one
        increment is lost. Against that, use ``exclusive`` or :meth:`update`.

        Args:
            key: any non-empty ``str`` of at most ``MAX_KEY_BYTES`` in UTF-8.
            ver: the version, 0 … 2**53 - 1. It may be below the latest one, if it is still free.
            val: None, a bool, int, float, str, bytes, or a datetime with a time zone, or
                lists and dicts of these; at most ``MAX_VALUE_BYTES``.
            ttl: after how many seconds the acceptors delete the value, if no later version is
                written; None: never. Values with another ttl count as other values. A repeated call
                prolongs nothing.
            exclusive: succeed only if the proposal of this very call is chosen, so that
                ``set(key, seen.ver + 1, new, exclusive=True)`` is a compare-and-set. It takes two
                round trips. ``VersionTaken`` and ``Compacted`` then mean that nothing was written.
                After an ``Unavailable``, call :meth:`settle`: a repeated call is another proposal.

        Returns:
            The entry, as every reader will see it.

        Raises:
            VersionTaken: the version holds another value; ``.entry`` is what it holds.
            Compacted: the version was dropped; ``.latest`` is the latest entry.
        """
        key, ver, value = check_key(key), check_version(ver), _encoded(val, ttl)
        if not isinstance(exclusive, bool):
            raise TypeError(f"exclusive is True or False, not {type(exclusive).__name__}")
        if exclusive:
            own = self._client.proposal(value)
            chosen = _kept(key, await self._client.decide_exclusively(key, ver, own))
            held, won = to_known(ver, chosen), chosen.id == own.id
        else:
            held = _kept(key, await self._client.decide("set", key, ver, value))
            won = alike(held[3], value)
        if not won:
            raise VersionTaken(_entry(key, held))
        return _same_entry(key, held, val, ttl)

    @trio.lowlevel.enable_ki_protection
    async def propose(self, key: str, ver: int, val: Any, *, ttl: float | None = None) -> Entry:
        """Propose a value for a version of a key, and return what the version holds.

        Args:
            key: as for :meth:`set`.
            ver: the version.
            val: as for :meth:`set`.
            ttl: as for :meth:`set`.

        Returns:
            The entry that is chosen in the end, with this value or another one.

        Raises:
            Compacted: the version was dropped; ``.latest`` is the latest entry.
        """
        key, ver, value = check_key(key), check_version(ver), _encoded(val, ttl)
        return _entry(key, _kept(key, await self._client.decide("propose", key, ver, value)))

    @trio.lowlevel.enable_ki_protection
    async def get(self, key: str, ver: int | None = None) -> Entry | None:
        """Read a version of a key, or its latest one.

        This takes one round trip if the acceptors agree. If another client has left a proposal
        unfinished, this call finishes it first (rule R6).

        Args:
            key: the key.
            ver: the version; None: the latest.

        Returns:
            The entry; None: nothing was chosen when the call began. ``get(key)`` also returns None
            if the latest version is a tombstone. :meth:`latest` and ``get(key, ver)`` return the
            tombstone itself.

        Raises:
            Compacted: the version was dropped; ``.latest`` is the latest entry.
        """
        if ver is None:
            entry = await self.latest(key)
            return None if entry is None or entry.deleted else entry
        key, ver = check_key(key), check_version(ver)
        decision = await self._client.read(key, ver)
        return None if decision is None else to_entry(key, ver, _kept(key, decision).value)

    # --- the latest version ------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def latest(self, key: str) -> Entry | None:
        """Read the latest version of a key, even if it is a tombstone.

        Returns:
            The entry, whose ``ver + 1`` is the next version to :meth:`set`; None: the key has no
            version.
        """
        key = check_key(key)
        known = await self._client.get(key)
        return None if known is None else _entry(key, known)

    @trio.lowlevel.enable_ki_protection
    async def put(self, key: str, val: Any, *, ttl: float | None = None) -> Entry:
        """Write a value as the version after the latest.

        That version is newer than all that were chosen before the call began (rule R7).

        Args:
            key: as for :meth:`set`.
            val: as for :meth:`set`.
            ttl: as for :meth:`set`.

        Returns:
            The entry that was written.
        """
        key = check_key(key)
        value = _encoded(val, ttl)
        written = await self._client.append("put", key, lambda _: value, blind=True)
        assert written is not None, "there is always something to put"
        return _same_entry(key, written, val, ttl)

    @trio.lowlevel.enable_ki_protection
    async def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        *,
        ttl: float | None = None,
        renew: bool = True,
    ) -> Entry:
        """Write what a function makes of the latest value, atomically: read, modify, write.

        Args:
            key: the key.
            function: receives the latest value (None: there is none, or it is deleted), and returns
                the next one. It runs in the caller's thread, and again for each version that
                another writer wins. If it raises, the call ends with that error, and nothing was
                written. But if the client only remembered that value, it first looks up the latest
                one, and calls the function again.
            ttl: as for :meth:`set`.
            renew: whether the time begins anew. If not, and the latest value expires, the next one
                expires at the same time: it keeps the ttl, and prolongs nothing.

        Returns:
            The entry that was written.
        """
        return await update(self, key, computing(function, ttl=ttl, renew=renew))

    @trio.lowlevel.enable_ki_protection
    async def delete(self, key: str, ver: int | None = None) -> Entry | None:
        """Write a tombstone as the version after the latest, or as exactly the version ``ver``.

        ``delete(key, seen.ver + 1)`` deletes only what the caller has seen. As with :meth:`set`,
        such a call may be repeated.

        Returns:
            The tombstone; None: the key had no value, and nothing was written. With ``ver``, this
            means that another client has written the tombstone there.

        Raises:
            VersionTaken: the version holds a value; ``.entry`` is what it holds.
            Compacted: the version was dropped; ``.latest`` is the latest entry.
        """
        key = check_key(key)
        if ver is not None:
            held = _kept(key, await self._client.decide("delete", key, check_version(ver), None))
            if held[3] is not None:
                raise VersionTaken(_entry(key, held))
            return _entry(key, held) if held[1] == self._client.cluster.me else None

        def compute(latest: Known | None) -> Literal[Nothing.NOTHING] | None:
            return NOTHING if latest is None or latest[3] is None else None

        written = await self._client.append("delete", key, compute)
        return None if written is None else _entry(key, written)

    @trio.lowlevel.enable_ki_protection
    async def settle(self, error: Unavailable) -> bool:
        """Find out whether a write that raised :class:`Unavailable` has taken effect.

        If nothing is chosen for its version yet, this call finishes the write. If other clients
        ``set`` versions far above the latest, the write may then lie below one of those.

        Args:
            error: what the write raised.

        Returns:
            Whether the version holds what that write proposed. An equal value that another call
            proposed does not count.

        Raises:
            TypeError: ``error`` is no :class:`Unavailable`.
            Unavailable: it is still not known. This error can be settled in place of the first.
            Compacted: the version was dropped, so it can no longer be known.
        """
        if not isinstance(error, Unavailable):
            raise TypeError(f"what is settled is an Unavailable, not {type(error).__name__}")
        if error.maybe is None or error.proposal is None:
            self._client.begin()
            await trio.lowlevel.checkpoint()
            return False
        key, ver = error.maybe.key, error.maybe.ver
        try:
            decision = await self._client.settle(key, ver, error.proposal)
        except Unavailable as again:
            # Even if this call has sent nothing, the write itself has.
            raise Unavailable(again.args[0], error.maybe, error.proposal) from None
        assert decision is not None, "there was something to propose"
        return _kept(key, decision).id == error.proposal.id

    def watch(self, key: str, after: int | None = None) -> AsyncIterator[Entry]:
        """Iterate over the latest entries of a key: first the present one, then each newer one.

        The iteration never ends by itself. Versions only rise. If several are written while you do
        not wait for the next, you get the last of them, which is never left out. Tombstones are
        entries, too.

        While you do not wait for the next entry, this costs nothing. If you are cancelled or get an
        error, you miss nothing: go on with the same iterator, or with a new one and ``after``.

        Args:
            key: the key.
            after: leave out all entries up to this version.

        Returns:
            An iterator. It raises :class:`Unavailable` if no quorum answers for as long as the
            client's timeout says.
        """
        return Watch(self._client, check_key(key), None if after is None else check_version(after))

    # --- for the time of a block ---------------------------------------------------------

    def keep(self, key: str, val: Any, *, ttl: float = 10.0, restore: bool = False) -> Block:
        """Keep a value while an ``async with`` block runs: others see that somebody is alive.

        The value is written at the beginning, renewed in time, and deleted at the end. If this
        process dies or cannot reach the acceptors, they delete it after about ``ttl`` seconds.
        If several blocks of this client keep the same value, the last to end deletes it.

        Args:
            key: as for :meth:`set`.
            val: as for :meth:`set`.
            ttl: as for :meth:`set`.
            restore: whether the block goes on if the value expires or is deleted. The value is
                then written again as soon as possible, but never over another value.
                ``held.lost`` is true from the end of the lease until then.

        Returns:
            A context manager and decorator, which may be stored and shared. Each use yields a
            :class:`~.locks.Held` of its own.

        Raises:
            LeaseLost: somebody has written another value; or, without ``restore``, the value was
                deleted or could not be renewed in time. The block was cancelled. An error of the
                block itself is raised instead.
        """
        if not isinstance(restore, bool):
            raise TypeError(f"restore is True or False, not {type(restore).__name__}")
        return keep(self._lease_manager, check_key(key), val, _check_lease(ttl), restore=restore)

    def lock(
        self, name: str, *, ttl: float = 10.0, wait: float = math.inf, owner: str | None = None
    ) -> Block:
        """Hold a lock while an ``async with`` block runs. It has one holder at a time.

        Waiters are served in the order of their arrival. If a holder dies, the lock is free after
        about ``ttl`` seconds, and waiters of different clients line up again in any order. By
        then, a holder that is alive but cannot reach the acceptors was cancelled. But a process
        that was stopped meanwhile only learns of that when it goes on: against that, use the
        fencing token :attr:`.Held.token`. Locks are not reentrant.

        Args:
            name: the key of the lock. Nobody else may write it.
            ttl: how many seconds the lock stays with a holder that is dead or cut off.
            wait: how many seconds the acquisition may take; 0: do not wait for others. The first
                attempt may take 2 s in any case, and leaving the queue 2 s more.
            owner: what :meth:`contenders` shows, at most 255 bytes; None: ``HOST:PID``.

        Returns:
            A context manager and decorator, which may be stored and shared. Each use yields a
            :class:`~.locks.Held` of its own.

        Raises:
            LockTimeout: others had the lock for as long as ``wait`` says.
            Unavailable: no quorum answered within ``wait``, or within the client's timeout.
            LeaseLost: the lock could not be renewed in time. The block was cancelled. An error of
                the block itself is raised instead.
            TypeError: the key holds other data, which stays as it is.
            RuntimeError: the caller holds this lock already, and ``wait`` has no limit.
        """
        seconds = _check_lease(ttl)
        return lock(
            self._lease_manager, check_key(name), seconds, check_wait(wait), check_owner(owner)
        )

    @trio.lowlevel.enable_ki_protection
    async def contenders(self, name: str) -> list[str]:
        """Return the owners of those who hold a lock or wait for it, the holder first.

        The list is empty if the lock is free. Clients of earlier releases appear as ``unknown``.

        Raises:
            TypeError: the key holds other data.
        """
        return await contenders(self._client, check_key(name))

    def watch_prefix(self, prefix: str) -> AsyncIterator[Entry]:
        """Iterate over the latest entries of the keys with a prefix, and then over each newer one.

        This is :meth:`watch` for many keys, new ones included. The present entries come in key
        order; newer ones need not wait for the last of them. Versions of one key only rise. A
        tombstone comes only if a value came before.

        Args:
            prefix: what the keys begin with; "": all keys.

        Returns:
            An iterator, like that of :meth:`watch`. It remembers the version of each key that has
            a value.
        """
        return PrefixWatch(self._client, check_prefix(prefix, "prefix"))

    # --- many versions, many keys --------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def history(self, key: str) -> list[Entry]:
        """Return the versions of a key that are still kept, tombstones included, oldest first."""
        key = check_key(key)
        versions = await self._client.history(key)
        return [_entry(key, to_known(*version)) for version in versions]

    def scan(
        self, prefix: str = "", *, limit: int | None = None, after: str | None = None
    ) -> AsyncIterator[Entry]:
        """Iterate over the latest entries of the keys with a prefix, in key order.

        Every key that has a value throughout the scan appears once. Its entry was the latest at
        some moment during the scan, but this moment differs between keys. The scan holds one page
        of entries at a time. The client's timeout applies to each page.

        Args:
            prefix: what the keys begin with; "": all keys.
            limit: the most entries to return; None: no limit.
            after: begin after this key, to go on where another scan ended.

        Returns:
            An iterator. It leaves out keys whose latest version is a tombstone.

        Raises:
            TypeError, ValueError, TooLarge: an argument cannot be used. This is raised at the call,
                before the iteration begins.
        """
        prefix = check_prefix(prefix, "prefix")
        after = check_prefix("" if after is None else after, "key to begin after")
        if limit is not None:
            check_int(limit, "a limit", 0, sys.maxsize)
        return _Scan(self._client, prefix, after, limit)

    @trio.lowlevel.enable_ki_protection
    async def compact(self, prefix: str = "") -> list[str]:
        """Drop all but the latest version of each key with a prefix, and free the disk space.

        A deleted key keeps only its tombstone, so its versions and fencing tokens go on from there.
        Reading a dropped version, or repeating or settling its write, raises :class:`Compacted`.

        This reads every key, and may take minutes: the timeout applies to each step. It logs its
        progress to ``paxoskv.members.compaction``, at level INFO. It may be cancelled and repeated.

        Args:
            prefix: what the keys begin with; "": all keys.

        Returns:
            ``HOST:PORT`` of each member that was away. It keeps its old versions until this call
            is repeated.
        """
        return [*map(str, await compact(self._client, check_prefix(prefix, "prefix")))]

    # --- the members of the cluster ------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def members(self) -> list[str]:
        """Return ``HOST:PORT`` of each member. During a change, these are the old and new ones."""
        epoch = await current_epoch(self._client)
        return [*map(str, epoch.all_members.values())]

    @trio.lowlevel.enable_ki_protection
    async def change_members(
        self, *, add: Iterable[str] = (), remove: Iterable[str] = ()
    ) -> list[str]:
        """Add and remove members in one step, while all clients go on.

        This copies all keys to the newcomers, which may take minutes: the timeout applies to each
        step. It logs its progress to ``paxoskv.members``, at level INFO.

        If it is cancelled or fails, the cluster goes on. Any such call first finishes a change that
        has begun, and then does only what is left to do. So it may be repeated.

        Args:
            add: ``HOST:PORT`` of running acceptors that ``paxoskv join`` has made.
            remove: ``HOST:PORT`` of members, running or not. With an address in both, the newcomer
                there replaces the member that had it.

        Returns:
            ``HOST:PORT`` of each member afterwards.

        Raises:
            ChangeRefused: the change has not begun. A newcomer does not answer, too few of the new
                members do, or an address to remove is no member's.
        """
        lists = [parse_addresses(each, may_be_none=True) for each in (add, remove)]
        epoch = await change_members(self._client, *lists)
        return [*map(str, epoch.all_members.values())]


def computing(
    function: Callable[[Any], Any], *, ttl: float | None = None, renew: bool = True
) -> Callable[[Known | None], bytes]:
    """Return what computes the next encoded value with the function of an update.

    Raises:
        TypeError: it is no plain function, or another argument has the wrong type.
        ValueError: the ttl cannot be used.
    """
    ttl = check_ttl(ttl)
    if not isinstance(renew, bool):
        raise TypeError(f"renew is True or False, not {type(renew).__name__}")
    if not callable(function):
        raise TypeError(f"what updates is a function, not {type(function).__name__}")
    if iscoroutinefunction(function):
        raise TypeError("what updates is a plain function, not an async one: wait before it")

    def compute(latest: Known | None) -> bytes:
        value = None if latest is None else latest[3]
        new = encode_value(_apply(function, None if value is None else decode_value(bare(value))))
        return leased(new, ttl, None if renew else value)

    return compute


@trio.lowlevel.disable_ki_protection
def _apply(function: Callable[[Any], Any], value: Any) -> Any:
    """Call the user's function, which Ctrl-C interrupts at once."""
    return function(value)


async def update(kv: KV, key: str, compute: Compute) -> Entry:
    """Update a key with what :func:`computing` returns, or with a coroutine function like it."""
    key = check_key(key)
    written = await kv._client.append("update", key, compute)
    assert written is not None, "there is always something to write"
    return _entry(key, written)


class _Scan:
    """The iterator of a scan. It reads the next page when the caller asks for its first entry."""

    def __init__(self, client: Client, prefix: str, after: str, limit: int | None) -> None:
        self._client = client
        self._prefix = prefix
        self._after: str | None = after  # None: there is no further page
        self._left = limit
        # What is left of a page, in reverse order.
        self._page: list[tuple[str, Latest | ProtocolError]] = []
        self._reading = trio.Lock()  # several tasks may share the iterator

    def __aiter__(self) -> AsyncIterator[Entry]:
        return self

    def __length_hint__(self) -> int:
        """Return how many entries come at least before it reads the next page."""
        return len(self._page) if self._left is None else min(len(self._page), self._left)

    @trio.lowlevel.enable_ki_protection
    async def __anext__(self) -> Entry:
        self._client.begin()
        if not self._page:
            async with self._reading:
                while not self._page and self._after is not None and self._left != 0:
                    page, self._after = await self._client.page(
                        self._prefix, self._after, live=True
                    )
                    self._page = [item for item in page.items() if not _is_deleted(item[1])][::-1]
        # Other tasks ran while the page was read. So this only checks for cancellation.
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self._page or self._left == 0:
            raise StopAsyncIteration
        if self._left is not None:
            self._left -= 1
        key, latest = self._page.pop()
        if isinstance(latest, ProtocolError):
            raise latest
        return _entry(key, to_known(*latest))


def _is_deleted(latest: Latest | ProtocolError) -> bool:
    return isinstance(latest, Latest) and latest.proposal.value is None


def _entry(key: str, known: Known) -> Entry:
    return to_entry(key, known[0], known[3])


def _check_lease(ttl: float) -> float:
    seconds = check_ttl(ttl)
    if seconds is None:
        raise TypeError("a ttl is a number of seconds here, not None")
    return seconds


def _encoded(val: Any, ttl: float | None) -> bytes:
    return leased(encode_value(val), check_ttl(ttl))


def _same_entry(key: str, known: Known, val: Any, ttl: float | None) -> Entry:
    """Return the entry of a value that was just encoded. What is immutable need not be copied."""
    if ttl is None and type(val) in PLAIN:
        return Entry(key, known[0], val)
    return _entry(key, known)


def _kept(key: str, decision: DecisionT | messages.Compacted) -> DecisionT:
    """Return what is chosen for a version, or raise :class:`Compacted` if it was dropped."""
    if isinstance(decision, messages.Compacted):
        raise Compacted(to_entry(key, decision.latest, decision.proposal.value))
    return decision
