"""A key that exists while a block runs: presence, and service discovery."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from ..entry import Entry
from ..errors import Compacted, VersionTaken
from ._held import TRIES, Held, Lost, holding, is_reliable, too_short

if TYPE_CHECKING:
    from ..kv import KV


@asynccontextmanager
async def keep(kv: KV, key: str, val: Any, ttl: float) -> AsyncIterator[Held]:
    """Keep a value for the time of a block; see :meth:`.KV.keep`."""
    what = f"the value of {key!r}"
    for _ in range(TRIES):
        entry = await kv.put(key, val, ttl=ttl)
        if is_reliable(entry):
            break
    else:
        raise too_short(what, ttl)
    unsure = False  # whether a renewal may have written the next version

    async def renew() -> Entry:
        """Write the next version. If the outcome is unknown, the same call again finds it out."""
        nonlocal entry, unsure
        while True:
            unsure = True
            try:
                entry = await kv.set(key, entry.ver + 1, entry.val, ttl=ttl)
            except (VersionTaken, Compacted):
                raise Lost from None
            unsure = False
            if is_reliable(entry):
                return entry  # else somebody else has written the same value, or it took too long

    async def free() -> bool:
        try:
            if unsure:
                await renew()
            return await kv.delete(key, entry.ver + 1) is not None
        except (Lost, VersionTaken, Compacted):
            return False

    async with holding(what, entry, renew, free) as held:
        yield held
