"""The data of a mirror, and the task that keeps it up to date.

:class:`~.following.ClientPrefixWatch` already delivers each key's versions in ascending order,
with the tombstone of every value that it has delivered. A replica only applies them to a dict.

Only the client's thread changes that dict, one key at a time. Other threads look up a key, or copy
the dict, which are atomic operations. So a reader takes no lock that a fork or Ctrl-C could strand.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from copy import copy
from typing import Final, TypeAlias

import trio

from .. import leases
from ..errors import PaxosKVError, ProtocolError, TooLarge
from ..limits import MAX_MIRROR_BYTES, MAX_MIRROR_KEYS, MIB, MIRROR_CHECK_INTERVAL
from ..paxos.operation import Latest
from ..values import decode_value
from .client import Client
from .following import ClientPrefixWatch

logger: Final = logging.getLogger("paxoskv.mirror")

Versions: TypeAlias = dict[str, tuple[int, bytes]]
"""The version and the encoded value of each key, without its lease."""

_RETRY_DELAY: Final = 0.1  # seconds after a failure; most have already taken a whole timeout


class Replica:
    """A copy of the live keys with a prefix. It may be created and read in any thread.

    Args:
        prefix: the prefix of the keys.
        parent: a replica to continue from, such as that of the parent process.

    Attributes:
        prefix: the argument.
        revision: increases whenever a value is added, changed or dropped.
        confirmed: when the copy was last known to be up to date, on the clock of ``leases.now``.
        loaded: whether this replica has read all keys itself.
    """

    def __init__(self, prefix: str, parent: Replica | None = None) -> None:
        self.prefix = prefix
        self.revision: int = parent.revision if parent else 0
        self.confirmed: float = parent.confirmed if parent else -math.inf
        self.loaded = False
        self._versions: Versions = parent._versions.copy() if parent else {}
        self._size: int = parent._size if parent else 0
        self._started = False
        self._lifetime = trio.CancelScope()
        self._changed = trio.Event()
        self._failure: Exception | None = None  # of the latest attempt to follow the cluster
        self._end: Exception | None = None  # why it follows no more

    def __str__(self) -> str:
        return f"the mirror of {self.prefix!r}"

    @property
    def complete(self) -> bool:
        """Whether this replica, or its parent, has read all keys."""
        return self.confirmed > -math.inf

    def versions(self) -> Versions:
        """Return the dict, which may change at any moment.

        Raises:
            TooLarge: it has exceeded a limit.
            RuntimeError: it is not complete.
        """
        if isinstance(self._end, TooLarge):
            raise copy(self._end)
        if not self.complete:
            raise RuntimeError(f"{self} is not loaded: read it inside its `async with` block")
        return self._versions

    # --- called in the client's thread -----------------------------------------------------

    def start(self, client: Client) -> None:
        """Begin to follow the cluster, in a task of the client. Idempotent."""
        if not self._started:
            self._started = True
            try:
                client.watching.start(lambda: self._run(client))
            except (PaxosKVError, trio.ClosedResourceError) as error:
                self.close(error)

    def close(self, reason: Exception | None = None) -> None:
        """Stop following, and keep the values. Waits raise ``reason`` from now on. Idempotent."""
        self._end = self._end or reason or trio.ClosedResourceError(f"{self} is closed")
        self._lifetime.cancel()
        self._notify()

    async def load(self, timeout: float = math.inf) -> None:
        """Wait until all keys are read, or for ``timeout`` seconds.

        Raises:
            PaxosKVError, trio.ClosedResourceError: an attempt has failed, or the replica is closed.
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
            TooLarge, trio.ClosedResourceError: it never will.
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
    async def _run(self, client: Client) -> None:
        known = {key: ver for key, (ver, _) in self._versions.items()}
        following = ClientPrefixWatch(client, self.prefix, name="mirror", live=known)
        try:
            with self._lifetime:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._confirm, client, following)
                    await self._follow(following)
                    nursery.cancel_scope.cancel()
        finally:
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
                if self._failure is None:
                    logger.warning("%s is not up to date, and will retry: %s", self, error)
                self._failure = error
                self._notify()
                await trio.sleep(_RETRY_DELAY)
                continue
            revision = self.revision
            for key, latest in updates:
                self._apply(key, latest)
            if len(self._versions) > MAX_MIRROR_KEYS or self._size > MAX_MIRROR_BYTES:
                self._give_up()
            elif following.is_complete and not self.loaded:
                self.confirmed, self.loaded = max(self.confirmed, began), True
                self._notify()
            elif self.revision > revision:
                self._notify()

    def _apply(self, key: str, latest: Latest | ProtocolError) -> None:
        _, old = self._versions.get(key, (None, None))
        new = self._readable(key, latest)
        if new is None:
            self._versions.pop(key, None)
        else:
            self._versions[key] = new
        value = new and new[1]
        self._size += _size(key, value) - _size(key, old)
        self.revision += value != old  # a renewal is no change

    def _readable(self, key: str, latest: Latest | ProtocolError) -> tuple[int, bytes] | None:
        """Return the version and the value to store; None: it is a tombstone, or is invalid."""
        try:
            if isinstance(latest, ProtocolError):
                raise latest
            if latest.proposal.value is None:
                return None
            value = leases.bare(latest.proposal.value)
            decode_value(value)
        except ProtocolError as error:
            logger.warning("%s omits %r, which cannot be read: %s", self, key, error)
            return None
        return latest.ver, value

    def _give_up(self) -> None:
        error = TooLarge(
            f"{self} is over the limit of {MAX_MIRROR_KEYS} keys or {MAX_MIRROR_BYTES // MIB} MiB: "
            "mirror a longer prefix, or use scan"
        )
        logger.error("%s", error)
        self.close(error)

    @trio.lowlevel.enable_ki_protection
    async def _confirm(self, client: Client, following: ClientPrefixWatch) -> None:
        """Keep checking that a quorum responds: silent feeds look like feeds without changes."""
        while True:
            asked = leases.now()
            answered = False
            with suppress(PaxosKVError, trio.ClosedResourceError):  # `_follow` reports these
                await client.get(self.prefix or "any")
                answered = True
            # Meanwhile the feeds of those acceptors report any changes or gaps from before.
            await trio.sleep(MIRROR_CHECK_INTERVAL / 2)
            if answered and self.loaded and following.is_complete and following.has_kept_up(asked):
                self.confirmed = asked
                if self._failure is not None:
                    self._failure = None
                    logger.info("%s is up to date again", self)
            await trio.sleep(MIRROR_CHECK_INTERVAL / 2)


def _size(key: str, value: bytes | None) -> int:
    return 0 if value is None else len(key) + len(value)
