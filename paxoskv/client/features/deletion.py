"""Deletes the keys of a scan, for ``KV.delete_prefix`` and for ``paxoskv delete --prefix``.

A key may change between the scan and its deletion, and become a lock, for example. So a tombstone
is proposed only for the version directly after one that was examined. If another write has taken
that version, the key is examined again.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Callable
from typing import Final

from paxoskv._base.gateway_keys import holder, is_hidden, is_reserved
from paxoskv._base.logs import BackgroundLogger
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import NOTHING, TOMBSTONE, Computed
from paxoskv.client.namespace import ClientView, log_suffix
from paxoskv.entry import Entry
from paxoskv.errors import NoSpace, Unavailable
from paxoskv.limits import MAX_ROUND_CALLS, MAX_VERSION
from paxoskv.paxos.messages import Compacted
from paxoskv.paxos.operation import VALUE, VERSION, Known, to_latest
from paxoskv.values import to_entry

from .room import DeletionRoom

logger: Final = BackgroundLogger("paxoskv.client.deletion")

BATCH_KEYS: Final = 2 * MAX_ROUND_CALLS
"""How many keys are deleted concurrently. This leaves most open rounds to other calls."""


def is_protected(entry: Entry, namespace: str, is_lock: Callable[[object], bool]) -> bool:
    """Return whether an entry is a lock, or the gateway needs it. See :class:`Deletion`."""
    return bool(
        (entry.ttl is not None and is_lock(entry.val))
        or is_reserved(namespace + entry.key)
        or holder(entry.val)
        or is_hidden(entry.val)
    )


class Deletion:
    """Deletes many keys, but no lock, and nothing that the gateway needs.

    Args:
        prefix: the prefix of the scan.
        is_lock: returns whether a value that has a ttl is a lock, a permit or a waiting list.
        namespace: the namespace that ``client`` adds to all keys.
        include_ttl: whether to delete the other values that have a ttl.

    Attributes:
        count: how many keys it has certainly deleted so far.
    """

    def __init__(
        self,
        client: ClientView,
        prefix: str,
        is_lock: Callable[[object], bool],
        namespace: str = "",
        *,
        include_ttl: bool = False,
    ) -> None:
        self.count = 0
        self._client = client
        self._prefix = prefix
        self._is_lock = is_lock
        self._namespace = namespace
        self._include_ttl = include_ttl
        self._room = DeletionRoom(client, prefix)
        self._skipped = 0  # how many keys `include_ttl` would have deleted

    def should_delete(self, entry: Entry) -> bool:
        """Return whether to delete a key. This is asked again if the key has changed since."""
        return (entry.ttl is None or self._include_ttl) and not self._is_protected(entry)

    def _is_protected(self, entry: Entry) -> bool:
        return is_protected(entry, self._namespace, self._is_lock)

    def should_reread(self, entry: Entry) -> bool:
        """Return whether to read a scanned key again, and only then ask :meth:`should_delete`."""
        return False

    def on_progress(self, key: str) -> None:
        """Note that all keys up to this one are done."""

    async def run(self, entries: AsyncIterable[Entry], batch_keys: int = BATCH_KEYS) -> int:
        """Delete the keys of the entries, and return :attr:`count`."""
        batch: dict[str, int | None] = {}  # only the versions, because the values may be large
        try:
            async for entry in entries:
                if self.should_reread(entry):
                    batch[entry.key] = None
                elif self.should_delete(entry):
                    batch[entry.key] = entry.ver
                else:
                    self._skipped += not self._is_protected(entry)
                if len(batch) == batch_keys:
                    await self._delete_all(batch)
                    batch.clear()
                    self.on_progress(entry.key)
            await self._delete_all(batch)
        except NoSpace:
            raise
        except Unavailable as error:  # the outcome for one key of many is of no interest
            raise Unavailable(error.args[0]) from None
        if self._skipped:
            logger.warning(
                "delete_prefix %r has skipped %d %s with a ttl: to delete such values too, pass "
                "include_ttl=True%s",
                self._prefix,
                self._skipped,
                "value" if self._skipped == 1 else "values",
                log_suffix(self._namespace),
            )
        return self.count

    async def _delete_all(self, batch: dict[str, int | None]) -> None:
        # A certificate for only a part of the prefix must delete nothing. A new client learns its
        # rights when it connects, so this cannot be checked before the scan.
        self._client.demand_write("delete", self._prefix)
        rest = [*batch.items()]
        while rest:
            keys = [self._namespace + key for key, _ in rest]
            count = await self._client.lifetime.until_closed(self._room.take, keys, self.count)
            await map_concurrently(self._delete, rest[:count])
            del rest[:count]

    async def _delete(self, scanned: tuple[str, int | None]) -> None:
        key, ver = scanned
        # Naming the version saves reading the value again.
        if ver is not None and ver < MAX_VERSION:
            own = self._client.proposal(TOMBSTONE).id
            chosen = await self._client.decide("delete", key, ver + 1, TOMBSTONE, own.serial)
            if not isinstance(chosen, Compacted) and chosen[VALUE] is TOMBSTONE:
                self.count += to_latest(chosen).proposal.id == own
                return
        await self._examine_again(key)

    async def _examine_again(self, key: str) -> None:
        entry: Entry | None = None

        def compute(latest: Known | None) -> Computed:
            nonlocal entry
            entry = None
            if latest is not None and latest[VALUE] is not TOMBSTONE:
                entry = to_entry(key, latest[VERSION], latest[VALUE])
            return TOMBSTONE if entry and self.should_delete(entry) else NOTHING

        if await self._client.append("delete", key, compute) is not None:
            self.count += 1
        elif entry is not None:
            self._skipped += not self._is_protected(entry)
