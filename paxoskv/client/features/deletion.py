"""Deletes the keys with a prefix, for ``KV.delete_prefix``, the command and the gateway.

A key may change between the scan and its deletion, and become a lock, for example. So a tombstone
is proposed only for the version directly after one that was examined. If another write has taken
that version, the key is examined again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from paxoskv._base.naming import naming
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import NOTHING, TOMBSTONE, Computed
from paxoskv.client.namespace import ClientView
from paxoskv.errors import NoSpace, ProtocolError, Unavailable
from paxoskv.leases import lease_of
from paxoskv.limits import MAX_ROUND_CALLS, MAX_VERSION
from paxoskv.paxos.messages import Compacted
from paxoskv.paxos.operation import VALUE, VERSION, Known, to_latest

from .room import DeletionRoom

BATCH_KEYS: Final = 2 * MAX_ROUND_CALLS
"""How many keys are deleted concurrently. This leaves most open rounds to other calls."""


class Selected(NamedTuple):
    """A key to delete, and the version that was examined; None: it must be examined again."""

    key: str
    ver: int | None


class Deletion:
    """One deletion. Call :meth:`run`, or alternate :meth:`select` and :meth:`delete`.

    Args:
        prefix: the prefix of the keys.
        is_protected: takes a full key and its encoded value, and returns whether it must stay.
        namespace: the namespace that ``client`` adds to all keys.
        include_ttl: whether to delete values that have a ttl.

    Attributes:
        count: how many keys it has certainly deleted so far.
        spared: how many keys it has left alone so far.
    """

    def __init__(
        self,
        client: ClientView,
        prefix: str,
        is_protected: Callable[[str, bytes], bool],
        namespace: str = "",
        *,
        include_ttl: bool = True,
    ) -> None:
        self.count = self.spared = 0
        self._client = client
        self._prefix = prefix
        self._is_protected = is_protected
        self._namespace = namespace
        self._include_ttl = include_ttl
        self._room = DeletionRoom(client, prefix)
        self._page: deque[tuple[str, Known | ProtocolError]] = deque()  # not yet examined
        self._after: str | None = ""  # None: there is no further page

    @property
    def is_scanned(self) -> bool:
        """Whether :meth:`select` has examined all keys."""
        return not self._page and self._after is None

    async def run(self) -> int:
        """Delete the keys, and return :attr:`count`."""
        while not self.is_scanned:
            await self.delete(await self.select(BATCH_KEYS))
        return self.count

    async def select(self, limit: int) -> list[Selected]:
        """Examine the next ``limit`` keys, and return those to delete."""
        batch: list[Selected] = []  # without the values, which may be large
        for _ in range(limit):
            while not self._page and self._after is not None:
                with naming(f"scan of {self._prefix!r}"):
                    page, self._after = await self._client.page(
                        self._prefix, self._after, live=True
                    )
                self._page += page.items()
            if not self._page:
                break
            key, latest = self._page.popleft()
            if isinstance(latest, ProtocolError):
                raise latest
            if (value := latest[VALUE]) is TOMBSTONE:
                continue
            if selected := self._examine(key, latest[VERSION], value):
                batch.append(selected)
            else:
                self.spared += 1
        return batch

    async def delete(self, batch: list[Selected]) -> None:
        """Delete the keys that :meth:`select` has returned, unless they have become protected."""
        # A certificate for only a part of the prefix must delete nothing. A new client learns its
        # rights when it connects, so this cannot be checked before the scan.
        self._client.demand_write("delete", self._prefix)
        try:
            while batch:
                keys = [self._namespace + each.key for each in batch]
                count = await self._client.lifetime.until_closed(self._room.take, keys, self.count)
                await map_concurrently(self._delete, batch[:count])
                batch = batch[count:]
        except NoSpace:
            raise
        except Unavailable as error:  # the outcome for one key of many is of no interest
            raise Unavailable(error.args[0]) from None

    def _examine(self, key: str, ver: int, value: bytes) -> Selected | None:
        return None if self._must_stay(key, value) else Selected(key, ver)

    def _must_stay(self, key: str, value: bytes) -> bool:
        if not self._include_ttl and lease_of(value):
            return True
        return self._is_protected(self._namespace + key, value)

    async def _delete(self, selected: Selected) -> None:
        key, ver = selected
        # Naming the version saves reading the value again.
        if ver is not None and ver < MAX_VERSION:
            own = self._client.proposal(TOMBSTONE).id
            chosen = await self._client.decide("delete", key, ver + 1, TOMBSTONE, own.serial)
            if not isinstance(chosen, Compacted) and chosen[VALUE] is TOMBSTONE:
                self.count += to_latest(chosen).proposal.id == own
                return
        await self._examine_again(key)

    async def _examine_again(self, key: str) -> None:
        is_spared = False

        def compute(latest: Known | None) -> Computed:
            nonlocal is_spared
            is_spared = False
            if latest is None or (value := latest[VALUE]) is TOMBSTONE:
                return NOTHING
            is_spared = self._must_stay(key, value)
            return NOTHING if is_spared else TOMBSTONE

        written = await self._client.append("delete", key, compute)
        self.count += written is not None
        self.spared += is_spared
