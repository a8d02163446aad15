"""``python -m tests.checkers.chaos.broken_gateway BREAK gateway ...``: the command, with a bug.

Each of the ``BREAKS`` undoes one decision on which the safety of the gateway rests.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from hashlib import blake2b
from typing import Any

import trio

from paxoskv._start import main
from paxoskv.tools.gateway import _kv_endpoints, _listings, _writes
from paxoskv.tools.gateway._keys import KeyOperations
from paxoskv.tools.gateway._kv_endpoints import Store
from paxoskv.tools.gateway._listings import Listings
from paxoskv.tools.gateway._orphans import Orphans
from paxoskv.tools.gateway._queries import digest_index
from paxoskv.tools.gateway._sessions import Sessions
from paxoskv.tools.gateway.limits import HIGH_INDEX
from tests.support.breaks import applied, replacement

from .http_clients import WORKERS

TWO_HOLDERS, MISSED, TORN = "two holders", "a missed change", "a torn listing"

_put, _create = KeyOperations.put, Sessions.create


async def _compare_and_then_put(
    self: KeyOperations, key: str, value: bytes, flags: int, cas: Any
) -> Any:
    old = await self.read(key)
    is_current = cas in {None, self.index(old) if old.exists else 0}
    if cas and is_current:
        await trio.sleep(0.5)  # time for a rival's comparison, even in a short run
    return await _put(self, key, value, flags, None) if is_current else None


async def _swap_blindly(self: KeyOperations, key: str, _seen: Any, new: Any) -> Any:
    return await self._write(key, lambda _: new)


async def _halve_the_life(self: Sessions, settings: Any) -> str:
    return await _create(self, replace(settings, life=settings.life / 2))


async def _never(*_: object) -> bool:
    return False


async def _idle(_: Orphans) -> None:
    await trio.sleep_forever()


async def _delete_all(self: Orphans, holders: Any) -> int:
    await self._for_each(self._keys.delete, [key for key in holders if key.startswith(WORKERS)])
    return 0


async def _scan_once(self: Listings, selection: Any, *, is_bulk: bool) -> Any:
    scans = _listings._Scans(self._kv._whole, selection, is_bulk)
    while await self._free_orphans(listing := await scans.scan()):
        pass
    return listing


def _digest_alone(content: bytes) -> Callable[[int], int]:
    return lambda _: int.from_bytes(blake2b(content, digest_size=4).digest())


def _high_digest_index(content: bytes) -> Callable[[int], int]:
    return lambda known: digest_index(content)(known % HIGH_INDEX) + HIGH_INDEX


_NO_BACKGROUND = replacement(Orphans, "run", _idle)

BREAKS = {
    "cas is not atomic": (replacement(KeyOperations, "put", _compare_and_then_put), "a lost cas"),
    "acquire is not atomic": (replacement(KeyOperations, "_swap", _swap_blindly), TWO_HOLDERS),
    "an unknown outcome is a failure": (
        replacement(_writes, "_has_taken_effect", _never),
        "was refused",
    ),
    "a session lives for one TTL": (replacement(Sessions, "create", _halve_the_life), "holders"),
    "there is no lock-delay": (replacement(Sessions, "is_delaying", _never), TWO_HOLDERS),
    "queries ignore sessions": (
        replacement(Store, "ends_of", lambda *_: [])._replace(needs=_NO_BACKGROUND),
        MISSED,
    ),
    "only requests free keys": (_NO_BACKGROUND, "ended sessions stay"),
    "every holder counts as ended": (replacement(Orphans, "_free", _delete_all), "living session"),
    "an index is a digest": (replacement(_kv_endpoints, "digest_index", _digest_alone), MISSED),
    "one scan is enough": (replacement(Listings, "_read", _scan_once), TORN),
    "a busy listing need not agree": (replacement(_listings, "_locks", lambda _: {}), TORN),
    "a listing's index is high": (
        replacement(_kv_endpoints, "digest_index", _high_digest_index),
        "a low ModifyIndex",
    ),
}
"""Each break, and words of the problem that follows."""

if __name__ == "__main__":
    patch, _ = BREAKS[sys.argv.pop(1)]
    with applied(patch):
        main()
