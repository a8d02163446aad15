"""``children``: lists one level below a prefix, without reading all the keys further down.

This is a skip scan. If a page of ``children("a/")`` ends with the key ``a/b/17``, the name ``a/b/``
is known, so the next page begins after the last possible key that starts with ``a/b/``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from typing import Final

import trio

from paxoskv._base.copying import UncopyableIterator
from paxoskv._base.gateway_keys import RESERVED, is_reserved, marked_content
from paxoskv._base.naming import naming
from paxoskv.client.namespace import ClientView
from paxoskv.errors import ProtocolError
from paxoskv.leases import bare
from paxoskv.limits import MAX_COLUMN_KEYS, MAX_KEY_BYTES
from paxoskv.paxos.operation import VALUE, Known

KEYS_PER_NAME: Final = 32
"""How many keys a page asks for, for each name in the page before. Up to about this many keys below
a name, reading them is cheaper than the round trip that skips them."""

# Item n is the highest character that takes n bytes in UTF-8.
_LAST_CHARACTERS: Final = "", "\x7f", "\u07ff", "\uffff", "\U0010ffff"


class Children(UncopyableIterator, AsyncIterator[str]):
    """The iterator of :meth:`.KV.children`. A failed or cancelled call loses nothing.

    Args:
        namespace: the namespace that ``client`` adds to all keys.
    """

    def __init__(self, client: ClientView, namespace: str, prefix: str, separator: str) -> None:
        self._client = client
        self._namespace = namespace
        self._prefix = prefix
        self._separator = separator
        self._after: str | None = ""  # None: there is no further page
        self._limit = KEYS_PER_NAME  # the most keys in the next page; 0: as many as fit
        self._names: deque[str] = deque()
        self._reading = trio.Lock()  # several tasks may share the iterator

    def __length_hint__(self) -> int:
        """Return how many names are available without reading another page."""
        return len(self._names)

    @trio.lowlevel.enable_ki_protection
    async def __anext__(self) -> str:
        await self._client.admit()
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self._names:
            async with self._reading:
                while not self._names and self._after is not None:
                    await self._read_page(self._after)
        if not self._names:
            raise StopAsyncIteration
        return self._names.popleft()

    async def _read_page(self, after: str) -> None:
        with naming(f"children of {self._prefix!r}"):
            page, end = await self._client.page(self._prefix, after, live=True, limit=self._limit)
        keys = [key for key, latest in page.items() if self._is_listed(key, latest)]
        names = dict.fromkeys(self._folder_of(key) or key for key in keys)
        # A folder with only deleted or hidden keys so far may still have a live one. So skip the
        # rest of a folder only if this page has listed that folder.
        if end is not None and (folder := self._folder_of(end)) in names:
            end = self._last_key_with(folder)
        elif end is not None and is_reserved(self._namespace + end):
            end = self._last_key_with(RESERVED[len(self._namespace) :])
        self._after = end
        self._names += names
        # After a page without names, set no limit: a lagging acceptor may list many dead keys.
        limit = KEYS_PER_NAME * len(names)
        self._limit = limit if limit < MAX_COLUMN_KEYS else 0

    def _is_listed(self, key: str, latest: Known | ProtocolError) -> bool:
        """Return whether a key has a value, and is neither the gateway's own nor hidden by it."""
        if isinstance(latest, ProtocolError):
            raise latest
        value = latest[VALUE]
        if value is None or is_reserved(self._namespace + key):
            return False
        return marked_content(bare(value)).value is not None

    def _folder_of(self, key: str) -> str:
        """Return a key up to and including its first separator after the prefix; "" if none."""
        at = key.find(self._separator, len(self._prefix)) if self._separator else -1
        return "" if at < 0 else key[: at + len(self._separator)]

    def _last_key_with(self, prefix: str) -> str:
        """Return the valid key that sorts last of all with a prefix."""
        widest, rest = divmod(MAX_KEY_BYTES - len((self._namespace + prefix).encode()), 4)
        return prefix + _LAST_CHARACTERS[4] * widest + _LAST_CHARACTERS[rest]
