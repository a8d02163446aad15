"""The data of a mirror, and the task that keeps it up to date.

:class:`~.following.ClientPrefixWatch` already delivers each key's versions in ascending order,
with the tombstone of every value that it has delivered. This module only applies them to a dict.

Only the client's thread changes that dict, one key at a time. Other threads look up a key, or copy
the dict, and both are atomic. So readers need no lock, which a fork or Ctrl-C could leave locked.
"""

from __future__ import annotations

import math
from contextlib import suppress
from copy import copy
from typing import Final, TypeAlias

import trio

from paxoskv import leases
from paxoskv._base.logs import BackgroundLogger
from paxoskv.client.namespace import ClientView, log_suffix
from paxoskv.client.watches.waits import probe_key
from paxoskv.errors import PaxosKVError, ProtocolError, TooLarge
from paxoskv.limits import MAX_MIRROR_BYTES, MAX_MIRROR_KEYS, MIB
from paxoskv.paxos.operation import Known
from paxoskv.values import to_entry

from .following import ClientPrefixWatch
from .pacing import pace

MIRROR_CHECK_INTERVAL: Final = 1.0
"""How often a mirror checks that a quorum responds, in order to know its age."""

logger: Final = BackgroundLogger("paxoskv.mirror")

Versions: TypeAlias = dict[str, tuple[int, bytes]]
"""For each key, its version and its encoded value without the lease header."""

WARNING_AGE: Final = 5.0
"""Seconds for which a mirror may be out of date before it logs a warning, whatever the timeout."""

_RETRY_DELAY: Final = 0.1  # seconds after a failure; most have already taken a whole timeout


class LocalCopy:
    """A copy of the live keys with a prefix. It may be created and read in any thread.

    It follows the cluster from :meth:`start` to :meth:`close`, and may then be started again.

    Args:
        parent: a copy to continue from, such as that of the parent process.
        namespace: that of its client, for the log.

    Attributes:
        revision: increases whenever a value is added, changed or dropped.
        confirmed: when the copy was last known to be up to date, on the clock of ``leases.now``.
        loaded: whether it has read all keys since its latest start.
    """

    def __init__(self, prefix: str, parent: LocalCopy | None = None, namespace: str = "") -> None:
        self.prefix = prefix
        self._where = log_suffix(namespace)
        self.revision: int = parent.revision if parent else 0
        self.confirmed: float = parent.confirmed if parent else -math.inf
        self.loaded = False
        self._versions: Versions = parent._versions.copy() if parent else {}
        self._size: int = parent._size if parent else 0  # of all keys and values in `_versions`
        self._task: trio.CancelScope | None = None  # None unless it is following
        self._changed = trio.Event()
        self._failure: Exception | None = None  # of the latest failed attempt to follow
        self._end: Exception | None = None  # why it has stopped following; waits raise this
        self._is_applied = True  # false while updates wait to be decoded
        self._warned = False  # whether the log has an outage, but not yet its end

    def __str__(self) -> str:
        return f"the mirror of {self.prefix!r}"

    @property
    def complete(self) -> bool:
        """Whether this copy, or its parent, has ever read all keys."""
        return self.confirmed > -math.inf

    def versions(self) -> Versions:
        """Return the copy's own dict, which the client's thread may change at any moment.

        Raises:
            TooLarge: the copy has exceeded a limit, and has dropped its keys.
            RuntimeError: the copy has never read all keys.
        """
        versions = self._versions  # before the checks, because `_give_up` replaces it
        if isinstance(end := self._end, TooLarge):
            raise copy(end)
        if not self.complete:
            raise RuntimeError(f"{self} is not loaded: read it inside its `async with` block")
        return versions

    def snapshot(self) -> LocalCopy:
        """Return a closed copy with the current values."""
        snapshot = LocalCopy(self.prefix, self)
        snapshot._where = self._where
        snapshot.close()
        return snapshot

    # --- called in the client's thread -----------------------------------------------------

    def start(self, client: ClientView) -> None:
        """Begin to follow the cluster, in a task of the client. Idempotent."""
        if self._task is None:
            task = self._task = trio.CancelScope()
            self._end, self.loaded = None, False
            try:
                client.watching.start(lambda: self._run(client, task))
            except (PaxosKVError, trio.ClosedResourceError) as error:
                self.close(error)

    def close(self, reason: Exception | None = None) -> None:
        """Stop following, and keep the values. Waits raise ``reason`` from now on. Idempotent."""
        self._end = self._end or reason or trio.ClosedResourceError(f"{self} is closed")
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._notify()

    async def load(self, timeout: float = math.inf) -> None:
        """Wait until all keys are read, or for ``timeout`` seconds.

        Raises:
            PaxosKVError, trio.ClosedResourceError: an attempt has failed, or the copy is closed.
        """
        earlier = self._failure
        with trio.move_on_after(timeout):
            while self._end is None and not self.loaded:
                await self._changed.wait()
                if self._failure is not None and self._failure is not earlier:
                    raise copy(self._failure)
        if self._end is not None:
            raise copy(self._end)

    async def wait(self, after: int, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds for a revision above ``after``. Return whether it came.

        Raises:
            TooLarge, trio.ClosedResourceError: the copy has stopped following the cluster.
        """
        await trio.lowlevel.checkpoint()
        with trio.move_on_after(timeout):
            while self.revision <= after:
                if self._end is not None:
                    raise copy(self._end)
                await self._changed.wait()
        return self.revision > after

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # --- the task --------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _run(self, client: ClientView, task: trio.CancelScope) -> None:
        try:
            with task:
                known = {key: ver for key, (ver, _) in self._versions.items()}
                following = ClientPrefixWatch(client, self.prefix, name="mirror", live=known)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._confirm, client, following)
                    await self._follow(following)
                    task.cancel()
        finally:
            if self._task is task:  # otherwise it was closed, and perhaps started again
                self.close(trio.ClosedResourceError("this client is closed"))

    async def _follow(self, following: ClientPrefixWatch) -> None:
        """Apply updates until the client is closed, or a limit is exceeded."""
        began = leases.now()
        while self._end is None:
            try:
                updates = await following.step()
            except trio.ClosedResourceError:
                return
            except PaxosKVError as error:
                self._warn(error)
                self._failure = error
                self._notify()
                await trio.sleep(_RETRY_DELAY)
                continue
            self._is_applied = False
            checked = [(key, await self._readable(key, latest)) for key, latest in updates]
            # After a restart, another task owns the dict, and these updates may be older than it.
            await trio.lowlevel.checkpoint_if_cancelled()
            revision = self.revision
            for key, new in checked:
                self._apply(key, new)
            self._is_applied = True
            if len(self._versions) > MAX_MIRROR_KEYS or self._size > MAX_MIRROR_BYTES:
                self._give_up()
            elif following.is_complete and not self.loaded:
                self.confirmed, self.loaded = max(self.confirmed, began), True
                self._notify()
            elif self.revision > revision:
                self._notify()

    def _apply(self, key: str, new: tuple[int, bytes] | None) -> None:
        _, old = self._versions.get(key, (None, None))
        if new is None:
            self._versions.pop(key, None)
        else:
            self._versions[key] = new
        value = new and new[1]
        self._size += _size(key, value) - _size(key, old)
        self.revision += value != old  # renewing a lease does not change the value

    async def _readable(self, key: str, latest: Known | ProtocolError) -> tuple[int, bytes] | None:
        """Return the version and the value to store; None: it is a tombstone, or is invalid."""
        await pace(latest)
        try:
            if isinstance(latest, ProtocolError):
                raise latest
            ver, _, _, stored = latest
            if stored is None:
                return None
            to_entry(key, ver, stored)
        except ProtocolError as error:
            logger.warning("%s omits %r, which cannot be read: %s%s", self, key, error, self._where)
            return None
        return ver, leases.bare(stored)

    def _give_up(self) -> None:
        error = TooLarge(
            f"{self} is over the limit of {MAX_MIRROR_KEYS} keys or {MAX_MIRROR_BYTES // MIB} MiB: "
            "mirror a longer prefix, or use scan"
        )
        logger.error("%s%s", error, self._where)
        self.close(error)
        self.confirmed = -math.inf
        self._versions, self._size = {}, 0

    def _warn(self, cause: object) -> None:
        if not self._warned:
            self._warned = True
            logger.warning("%s is not up to date, and will retry: %s%s", self, cause, self._where)

    @trio.lowlevel.enable_ki_protection
    async def _confirm(self, client: ClientView, following: ClientPrefixWatch) -> None:
        """Keep ``confirmed`` up to date, and log when the copy falls behind.

        A feed that sends nothing may have no changes, or its acceptor may be unreachable. So this
        keeps asking a quorum for a key. If the quorum answers, and the feeds have neither a gap nor
        a backlog shortly afterwards, the copy had every change from before the question.
        """
        began = leases.now()
        while True:
            asked = leases.now()
            answered = False
            # `_follow` reports these errors.
            with trio.move_on_after(WARNING_AGE), suppress(PaxosKVError, trio.ClosedResourceError):
                await client.get(probe_key(self.prefix))
                answered = True
            # Meanwhile the feeds of those acceptors report any changes or gaps from before.
            await trio.sleep(MIRROR_CHECK_INTERVAL / 2)
            is_late = leases.now() - max(began, self.confirmed) > WARNING_AGE
            kept_up = -math.inf
            if answered and self.loaded:
                kept_up = following.kept_up_until(asked, is_applied=self._is_applied)
            self.confirmed = max(self.confirmed, kept_up)
            if kept_up > asked - MIRROR_CHECK_INTERVAL:
                if self._warned:
                    self._warned = False
                    logger.info("%s is up to date again%s", self, self._where)
            elif is_late and not answered:
                responding = client.cluster.answered_since(trio.current_time() - WARNING_AGE)
                self._warn(client.cluster.explain(responding))
            elif is_late and self.loaded:  # the first load of many keys takes long, and is no fault
                self._warn("it is catching up with the changes")
            await trio.sleep(MIRROR_CHECK_INTERVAL / 2)


def _size(key: str, value: bytes | None) -> int:
    return 0 if value is None else len(key) + len(value)
