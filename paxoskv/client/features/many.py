"""``get_many``: reads many keys in pages of just those keys.

A page takes several times less CPU time than the look-ups of its keys. But it waits for the
members' disks, and has even the values that the client has cached. So it is used only if many of
the keys are not cached.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from paxoskv._base.tasks import map_concurrently
from paxoskv.client.namespace import ClientView
from paxoskv.errors import Denied, ProtocolError
from paxoskv.limits import KIB
from paxoskv.paxos.operation import VALUE, Known

MIN_PAGE_KEYS: Final = 32
"""Fewer keys are looked up."""

_BYTES_PER_LOOK_UP: Final = 4 * KIB  # receiving these takes less time than a page saves on one key


async def read_many(client: ClientView, keys: list[str]) -> dict[str, Known | None]:
    """Read up to ``MAX_COLUMN_KEYS`` distinct keys. One that has no value may be left out.

    The errors are those of :meth:`.Client.get`.
    """
    found: dict[str, Known | None] = {}

    async def look_up(some: list[str]) -> None:
        found.update(zip(some, await map_concurrently(client.get, some), strict=True))

    async def read(some: list[str]) -> None:
        if len(some) < MIN_PAGE_KEYS:
            return await look_up(some)
        try:
            page, end = await client.page(_prefix_of(some), "", live=True, keys=some)
        except (Denied, ProtocolError):
            # The client may not read all of that prefix, or a member runs the previous release.
            return await look_up(some)
        for key, latest in page.items():
            if isinstance(latest, ProtocolError):
                raise latest
            found[key] = latest
        if end is not None:
            # The page is full. Reading further ones in turn would take a round trip for each.
            done = bisect_right(some, end)
            size = max(done * 7 // 8, 1)
            rest = [some[at : at + size] for at in range(done, len(some), size)]
            await map_concurrently(read, rest)
        return None

    cached = [known[VALUE] or b"" for known in map(client.newest_known, keys) if known]
    new = len(keys) - len(cached)
    if new >= MIN_PAGE_KEYS and sum(map(len, cached)) <= new * _BYTES_PER_LOOK_UP:
        await read(sorted(keys))
    else:
        await look_up(keys)
    return found


def _prefix_of(keys: list[str]) -> str:
    """Return the longest prefix of sorted keys. Python 3.15 deprecates ``os.path.commonprefix``."""
    prefix = keys[0]
    while not keys[-1].startswith(prefix):
        prefix = prefix[:-1]
    return prefix
