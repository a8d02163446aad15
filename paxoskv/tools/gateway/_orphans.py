"""Frees *orphans*, the keys that name a session that has ended, even if no request reads them.

An orphan of a session with ``Behavior=delete`` is a live key, so no purge would forget it. But a
session does not know its keys, and a list of them would cost each ``acquire`` another write. So a
gateway looks for orphans in two ways:

- It remembers the held keys that it has seen, and **checks their sessions** every few seconds.
  That finds most orphans soon, however many keys the cluster has.
- It **scans all keys** that its certificate may write, at its start and then again and again, a
  page at a time. That finds the orphans of gateways that have stopped.

Both only suggest keys. :meth:`.KeyOperations.read` frees them as it does for a request: it reads
the key and its session again, and writes only the next version. So a key that was acquired or
rewritten meanwhile is safe, and any number of gateways may do this at once.

Only a value that names its own key is freed. One that names no key, as gateways up to 0.15.0 store
them, cannot be told from a program's copy, and so waits for a request.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final, NoReturn

import trio

from paxoskv._base.gateway_keys import is_reserved, marked_content
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.features.room import DeletionRoom
from paxoskv.errors import NoSpace, PaxosKVError, ProtocolError, Unavailable, WrongCluster
from paxoskv.kv import KV
from paxoskv.net.http import HttpError
from paxoskv.paxos.operation import VALUE, Known

from ._keys import KeyOperations, certain_holder
from ._sessions import Sessions

logger: Final = logging.getLogger("paxoskv.gateway")

CHECK_INTERVAL: Final = 2.0
CHECKS_PER_SECOND: Final = 100
"""The least pause between two checks of the remembered sessions, in seconds, and the most sessions
that are checked in a second, on average."""

PAGE_PAUSE: Final = 0.2
REST_PER_PAGE: Final = 10.0
"""The seconds between two pages of a scan, and how many seconds each page adds to the pause before
the next scan. So the scans of a large cluster cause no more load than those of a small one."""

_BATCH: Final = 32  # concurrent calls
_NO_ROOM: Final = "a member has too little disk space; see docs/space.md#get-out"


class Orphans:
    """Finds and frees the orphans of one cluster."""

    def __init__(self, kv: KV, keys: KeyOperations, sessions: Sessions) -> None:
        self._client = kv._client
        self._keys = keys
        self._sessions = sessions
        # The gateway's probe reports an outage or a restore, and contention ends by itself.
        self._reported: set[type[Exception]] = {Unavailable, WrongCluster, HttpError}

    async def run(self) -> None:
        """Work until cancelled. Whatever fails is repeated later."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._check_regularly)
            nursery.start_soon(self._scan_regularly)

    async def _check_regularly(self) -> NoReturn:
        while True:
            sessions = len({*self._keys.held.values()})
            await trio.sleep(max(CHECK_INTERVAL, sessions / CHECKS_PER_SECOND))
            await self._free(self._keys.held)

    async def _scan_regularly(self) -> NoReturn:
        while True:
            rights, pages = self._client.cluster.rights, 0.0
            for prefix in ("",) if rights is None else rights.write:
                pages += 0 if is_reserved(prefix) else await self._scan(prefix)
            await trio.sleep(REST_PER_PAGE * max(pages, 1))

    async def _scan(self, prefix: str) -> float:
        """Free the orphans with a prefix, and return how many pages the other keys fill.

        If the orphans counted too, each scan would rest longer, and then find even more of them.
        """
        after: str | None = ""
        pages = 0.0
        with self._tolerating_errors():
            while after is not None:
                await trio.sleep(PAGE_PAUSE)
                try:
                    page, after = await self._client.page(prefix, after, live=True)
                except Unavailable:  # if each outage ended the scan, it might never reach the end
                    continue
                held = {key: id_ for key in page if (id_ := _holder_in(key, page[key]))}
                for key, id_ in held.items():  # its session may end long before the next scan
                    self._keys.remember(key, id_)
                pages += 1 - await self._free(held) / max(len(page), 1)
        return pages

    async def _free(self, holders: Mapping[str, str]) -> int:
        """Free those of these keys whose holder has ended, and return how many they were.

        This skips a key during its lock-delay, in which nobody can acquire it anyway. Freeing it
        then would leave a value that remembers the holder, and takes another write to remove.
        """
        keys_of = defaultdict[str, list[str]](list)
        for key, id_ in holders.items():
            keys_of[id_].append(key)
        orphans: list[str] = []

        async def check(id_: str) -> None:
            if not (await self._sessions.get(id_) or await self._sessions.is_delaying(id_)):
                orphans.extend(keys_of[id_])

        await self._for_each(check, keys_of)
        free = partial(self._keys.read, is_requested=False)
        # Tombstones take space, so very many orphans could fill a disk that is nearly full.
        room, freed = DeletionRoom(self._client, ""), 0
        with self._tolerating_errors():
            while freed < len(orphans):
                fitting = await room.take(orphans[freed : freed + _BATCH], freed)
                await self._for_each(free, orphans[freed : freed + fitting])
                freed += fitting
        return freed

    async def _for_each(
        self, function: Callable[[str], Awaitable[object]], items: Iterable[str]
    ) -> None:
        """Call a function in batches. After each, leave the cluster to requests for as long."""

        async def call(item: str) -> None:
            with self._tolerating_errors():  # one damaged value must not hold up the other keys
                await function(item)

        rest = iter(items)
        while batch := [*islice(rest, _BATCH)]:
            began = trio.current_time()
            await map_concurrently(call, batch)
            await trio.sleep(trio.current_time() - began)

    @contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        """End a block at an error. It will recur, so only the first of each type is logged."""
        try:
            yield
        except (PaxosKVError, HttpError) as error:
            if type(error) not in self._reported:
                self._reported.add(type(error))
                why = _NO_ROOM if isinstance(error, NoSpace) else error
                logger.warning("cannot free the keys of ended sessions for now: %s", why)


def _holder_in(key: str, latest: Known | ProtocolError) -> str:
    value = None if isinstance(latest, ProtocolError) else latest[VALUE]
    return certain_holder(key, marked_content(value or b""))
