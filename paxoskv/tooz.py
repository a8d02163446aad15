"""A driver for tooz, the coordination library of OpenStack.

    coordinator = tooz.coordination.get_coordinator(
        "paxoskv://10.0.0.1:3333,10.0.0.2:3333,10.0.0.3:3333", b"member"
    )

Each group is a key, and so is each member of a group, with its capabilities. The key of a member
exists for as long as its coordinator is started, and is renewed without any heartbeat. A leader has
a lock, and a key that says who it is.
"""

from __future__ import annotations

import logging
import math
import ssl
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Thread, current_thread
from typing import Any, Final, Self, TypeVar
from urllib.parse import quote_from_bytes, unquote_to_bytes

import tooz
from outcome import Error, Value
from tooz import coordination, locking, utils

from . import kv as on_trio
from . import sync
from ._forks import Process, this_process
from ._portal import Call, Portal
from .entry import Entry
from .errors import Compacted, LockTimeout, PaxosKVError, Unavailable, VersionTaken
from .locks import Held, keep
from .wire.tls import client_context

ResultT = TypeVar("ResultT")

TIMEOUT: Final = 30.0
"""After how many seconds others see that a process is gone, unless the URL says otherwise."""

_log: Final = logging.getLogger(__name__)


class PaxosKVDriver(coordination.CoordinationDriverCachedRunWatchers):
    """Coordinates by a cluster of paxoskv.

    The URL is ``paxoskv://HOST:PORT,HOST:PORT?OPTION=VALUE&…``. The options:

    - ``timeout``: after how many seconds a member, a leader or the holder of a lock is taken for
      gone if its process has died or cannot reach the cluster; 30 by default.
    - ``namespace``: what all keys begin with; ``tooz`` by default.
    - ``ca``, ``cert``, ``key``: the files for TLS, as for the command ``paxoskv``. They are read
      again for each new connection, so they may be renewed while a service runs.
    """

    CHARACTERISTICS = (
        coordination.Characteristics.DISTRIBUTED_ACROSS_THREADS,
        coordination.Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
        coordination.Characteristics.DISTRIBUTED_ACROSS_HOSTS,
        coordination.Characteristics.LINEARIZABLE,
        coordination.Characteristics.SEQUENTIAL,
        coordination.Characteristics.SERIALIZABLE,
        coordination.Characteristics.SAME_VIEW_UNDER_PARTITIONS,
    )

    def __init__(self, member_id: bytes, parsed_url: Any, options: dict[str, Any]) -> None:
        super().__init__(utils.to_binary(member_id, "utf-8"), parsed_url, options)
        self._addresses = parsed_url.netloc.split(",")
        self._options = utils.collapse(options)
        self._ttl = float(self._options.get("timeout", TIMEOUT))
        self._namespace = str(self._options.get("namespace", "tooz"))
        self._held: dict[str, _Hold] = {}  # by key: memberships, and groups that it leads
        self._locks: set[Lock] = set()  # that are held
        self._executors: dict[Process, ThreadPoolExecutor] = {}
        self._kv: sync.KV

    # --- the connection ------------------------------------------------------------------

    def _start(self) -> None:
        super()._start()
        with _told():
            self._kv = sync.connect(self._addresses, ssl_context=self._context())
            try:
                self._kv.get(self._name("groups", b""))
            except BaseException:
                self._kv.close()
                raise
        self._executors.clear()

    @property
    def _executor(self) -> ThreadPoolExecutor:
        """Carries out one call after the other, in a thread, which a fork does not copy."""
        process = this_process()
        if process not in self._executors:
            self._executors.setdefault(process, ThreadPoolExecutor(1, "paxoskv-tooz"))
        return self._executors[process]

    def _context(self) -> Any:
        files = [self._options.get(name, "") for name in ("ca", "cert", "key")]
        if not any(files):
            return None
        if not all(files):
            raise tooz.ToozError("TLS needs the options ca, cert and key")
        return _RenewedContext(*map(Path, files))

    def _stop(self) -> None:
        self._executor.shutdown()
        for lock in [*self._locks]:
            while lock._holds:
                lock.release()
        for key in [*self._held]:
            self._held.pop(key).end()
        super()._stop()
        self._kv.close()

    def _name(self, kind: str, *ids: bytes | str) -> str:
        """Return the key for something with these ids."""
        return "/".join([self._namespace, kind, *[_quoted(each) for each in ids]])

    def _later(self, function: Callable[..., ResultT], *args: Any) -> Any:
        """Call a function after all others before it, and return what tells the result."""
        if not self._started:
            raise tooz.ToozError("the coordinator is not started")
        return coordination.CoordinatorResult(self._executor.submit(function, *args), _told)

    def hold(self, manager: AbstractAsyncContextManager[Held]) -> _Hold:
        """Open a context manager of trio, and hold it open. Any thread may end that."""
        return _Hold(self._kv._portal, manager)

    # --- groups --------------------------------------------------------------------------

    def create_group(self, group_id: bytes) -> Any:
        """Create a group."""

        def create(there: Any) -> bool:
            if there:
                raise coordination.GroupAlreadyExist(group_id)
            return True

        return self._later(self._kv.update, self._name("groups", group_id), create)

    def get_groups(self) -> Any:
        """Return all groups."""
        prefix = self._name("groups", b"")
        return self._later(lambda: [_id(each) for each in self._kv.scan(prefix)])

    def delete_group(self, group_id: bytes) -> Any:
        """Delete a group without members."""

        def delete() -> None:
            while True:
                group = self._group(group_id)
                if any(True for _ in self._members(group_id)):
                    raise coordination.GroupNotEmpty(group_id)
                with suppress(VersionTaken, Compacted):  # somebody has joined meanwhile
                    if self._kv.delete(group.key, group.ver + 1):  # else another one has deleted it
                        return

        return self._later(delete)

    def _group(self, group_id: bytes) -> Entry:
        group = self._kv.get(self._name("groups", group_id))
        if group is None:
            raise coordination.GroupNotCreated(group_id)
        return group

    # --- members -------------------------------------------------------------------------

    def join_group(self, group_id: bytes, capabilities: Any = None) -> Any:
        """Join a group."""

        def check(there: Any) -> None:
            if there is not None:
                raise coordination.MemberAlreadyExist(group_id, self._member_id)

        def join() -> None:
            group = self._group(group_id)
            key = self._name("members", group_id, self._member_id)
            value = utils.dumps(capabilities)
            kept = keep(self._kv._inner._holdings, key, value, self._ttl, check=check)
            try:
                self._be_member(key, _joining(self._kv._inner, group.key, kept))
            except LookupError:
                raise coordination.GroupNotCreated(group_id) from None
            self._joined_groups.add(group_id)

        return self._later(join)

    def _be_member(self, key: str, kept: AbstractAsyncContextManager[Held]) -> None:
        """Keep the key of a member, in place of what has kept it so far."""
        hold = self.hold(kept)
        before = self._held.pop(key, None)
        self._held[key] = hold
        if before is not None:
            before.end()

    def leave_group(self, group_id: bytes) -> Any:
        """Leave a group."""

        def leave() -> None:
            self._group(group_id)
            key = self._name("members", group_id, self._member_id)
            self._joined_groups.discard(group_id)
            hold = self._held.pop(key, None)
            if not (hold.end() if hold else self._kv.delete(key)):
                raise coordination.MemberNotJoined(group_id, self._member_id)

        return self._later(leave)

    def update_capabilities(self, group_id: bytes, capabilities: Any) -> Any:
        """Replace the capabilities of this member."""

        def check(there: Any) -> None:
            if there is None:
                raise coordination.MemberNotJoined(group_id, self._member_id)

        def update() -> None:
            self._group(group_id)
            key = self._name("members", group_id, self._member_id)
            member = self._kv.get(key)
            if member is None or key not in self._held or self._held[key].lost:
                raise coordination.MemberNotJoined(group_id, self._member_id)
            value = utils.dumps(capabilities)
            # The old keep would take an equal value for its own renewal, and delete it at its end.
            if value != member.val:
                holdings = self._kv._inner._holdings
                self._be_member(key, keep(holdings, key, value, self._ttl, check=check))

        return self._later(update)

    def get_members(self, group_id: bytes) -> Any:
        """Return the ids of all members."""
        return self._later(lambda: {*self._all_members(group_id)})

    def get_members_with_capabilities(self, group_id: bytes) -> Any:
        """Return the capabilities of all members, by their ids."""
        return self._later(self._all_members, group_id)

    def _all_members(self, group_id: bytes) -> dict[bytes, Any]:
        self._group(group_id)
        return {_id(each): utils.loads(each.val) for each in self._members(group_id)}

    def _members(self, group_id: bytes) -> Iterator[Entry]:
        return self._kv.scan(self._name("members", group_id, b""))

    def get_member_capabilities(self, group_id: bytes, member_id: bytes) -> Any:
        """Return the capabilities of a member."""

        def get() -> Any:
            self._group(group_id)
            member = self._kv.get(self._name("members", group_id, member_id))
            if member is None:
                raise coordination.MemberNotJoined(group_id, member_id)
            return utils.loads(member.val)

        return self._later(get)

    def get_member_info(self, group_id: bytes, member_id: bytes) -> Any:
        """Return what is known of a member: its capabilities."""
        capabilities = self.get_member_capabilities(group_id, member_id)
        return self._later(lambda: {"capabilities": capabilities.get()})

    # --- leaders -------------------------------------------------------------------------

    def run_watchers(self, timeout: float | None = None) -> list[Any]:
        """Call the hooks for all that has happened."""
        result = super().run_watchers(timeout)
        self.run_elect_coordinator()
        return result

    def run_elect_coordinator(self) -> None:
        """Stand for election where there are hooks for it, and call them if this wins."""
        for group_id, hooks in [*self._hooks_elected_leader.items()]:
            key = self._name("leaders", group_id)
            hold = self._held.get(key)
            if hold is not None and not hold.lost:
                continue
            leader = _leader(self._kv._inner, key, self._member_id, self._ttl)
            with _told(), suppress(LockTimeout):  # another one leads
                self._held[key] = self.hold(leader)
                hooks.run(coordination.LeaderElected(group_id, self._member_id))

    def stand_down_group_leader(self, group_id: bytes) -> bool:
        """Lead a group no more, and return whether it did."""
        hold = self._held.pop(self._name("leaders", group_id), None)
        return hold is not None and hold.end()

    def get_leader(self, group_id: bytes) -> Any:
        """Return the id of the leader, or None."""

        def get() -> bytes | None:
            leader = self._kv.get(self._name("leaders", group_id))
            return None if leader is None else leader.val

        return self._later(get)

    # --- locks ---------------------------------------------------------------------------

    def get_lock(self, name: bytes) -> Lock:
        """Return a lock."""
        return Lock(self, name)


class Lock(locking.Lock):
    """A lock of a coordinator. Any of its threads may release it.

    Threads may share it. One that has acquired it releases only its own acquisition. Any other
    releases a lost acquisition first, since that may be the one that it was handed.
    """

    def __init__(self, coordinator: PaxosKVDriver, name: bytes) -> None:
        super().__init__(name)
        self._coordinator = coordinator
        self._key = coordinator._name("locks", name)
        self._holds: dict[Thread, _Hold] = {}  # not yet released; all but one are lost

    def acquire(
        self, blocking: Any = True, shared: bool = False, timeout: float | None = None
    ) -> bool:
        """Wait for the lock, and return whether this has it."""
        if shared:
            raise tooz.NotImplemented("a lock of paxoskv has one holder")
        waits, timeout = utils.convert_blocking(blocking, timeout)
        wait = 0.0 if not waits else math.inf if timeout is None else max(float(timeout), 0.0)
        coordinator = self._coordinator
        lock = coordinator._kv._inner.lock(self._key, ttl=coordinator._ttl, wait=wait)
        with _told():
            try:
                self._holds[current_thread()] = coordinator.hold(lock)
            except LockTimeout:
                return False
        coordinator._locks.add(self)
        return True

    def release(self) -> bool:
        """Free the lock, and return whether this had it."""
        hold = self._holds.pop(current_thread(), None)
        if hold is None and (holds := self._holds.copy()):
            hold = self._holds.pop(max(holds, key=lambda each: holds[each].lost), None)
        if not self._holds:
            self._coordinator._locks.discard(self)
            if self._holds:  # another thread has just acquired it
                self._coordinator._locks.add(self)
        return hold is not None and hold.end()

    def break_(self) -> bool:
        """Take the lock from whoever has it, and from all who wait. These come again."""
        with _told():
            return self._coordinator._kv.delete(self._key) is not None

    def is_still_owner(self) -> bool:
        """Return whether this has the lock; to a thread that has acquired it, whether that has."""
        holds = self._holds.copy()
        own = holds.get(current_thread())
        return any(not each.lost for each in ([own] if own else holds.values()))


class _Hold(Call[None]):
    """Holds a context manager of trio open.

    Raises:
        Exception: whatever the context manager raises when it is opened.
    """

    def __init__(self, portal: Portal[Any], manager: AbstractAsyncContextManager[Held]) -> None:
        super().__init__(portal)
        self._told: SimpleQueue[Any] = SimpleQueue()  # Ctrl-C could leave a `Future` locked
        opened = self._reply(partial(self.begin, partial(self._hold, manager)))
        self._held: Held = opened.unwrap() if isinstance(opened, Error) else opened

    def tell(self, message: object) -> None:
        self._told.put(message)

    async def _hold(self, manager: AbstractAsyncContextManager[Held], _: on_trio.KV) -> None:
        async with manager as held:
            await self.ask(held)

    @property
    def lost(self) -> bool:
        """Whether this process can no longer rely on it. A forked child never can."""
        return self._held.lost or self._portal.inherited

    def end(self) -> bool:
        """Close it, once, and return whether all was held to the end."""
        if self._portal.inherited:
            return False
        return isinstance(self._reply(partial(self.answer, Value(None))), Value)

    def _reply(self, request: Callable[[], None]) -> Any:
        """Make a request to the portal, and wait for what the call tells next."""
        try:
            request()
            return self._told.get()
        except BaseException:  # after Ctrl-C, it would hold the lock for nobody
            self.cancel()
            raise


class _RenewedContext(ssl.SSLContext):
    """A client's context that reads its files again for each connection.

    Raises:
        ValueError: a file cannot be used now. Later, the last usable ones are used in that case.
    """

    def __new__(cls, *_: Path) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, *files: Path) -> None:
        self._files = files
        self._current = client_context(*files)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        try:
            self._current = client_context(*self._files)
        except ValueError as error:  # for example, one of them was replaced and the other not yet
            _log.warning("using the certificates that were read before: %s", error)
        return self._current.wrap_bio(*args, **kwargs)


@asynccontextmanager
async def _joining(
    kv: on_trio.KV, group: str, kept: AbstractAsyncContextManager[Held]
) -> AsyncIterator[Held]:
    """Keep a member of a group, whose key gets another version: so nobody deletes it by mistake.

    Raises:
        LookupError: there is no such group.
    """

    def touch(there: Any) -> bool:
        if not there:
            raise LookupError(group)
        return True

    async with kept as held:
        await kv.update(group, touch)
        yield held


@asynccontextmanager
async def _leader(kv: on_trio.KV, key: str, me: bytes, ttl: float) -> AsyncIterator[Held]:
    """Lead a group, and say so.

    Raises:
        LockTimeout: another one does.
    """
    async with kv.lock(f"{key}/lock", ttl=ttl, wait=0) as held, kv.keep(key, me, ttl=ttl):
        yield held


def _quoted(name: bytes | str) -> str:
    return quote_from_bytes(utils.to_binary(name, "utf-8"), safe="")


def _id(entry: Entry) -> bytes:
    """Return the id at the end of a key."""
    return unquote_to_bytes(entry.key.rpartition("/")[2])


@contextmanager
def _told() -> Iterator[None]:
    """Turn our errors into those of tooz."""
    try:
        yield
    except Unavailable as error:
        raise coordination.ToozConnectionError(str(error), cause=error) from error
    except (PaxosKVError, ValueError) as error:
        raise tooz.ToozError(str(error), cause=error) from error
