"""The recursive DELETE: the deletion of ``KV.delete_prefix``, with Consul's rules for sessions.

As in Consul, a key that a session holds is deleted too, and a lock-delay outlasts its key. So a key
that names a session needs more than a tombstone, and is deleted like a single key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from paxoskv._base.gateway_keys import is_reserved
from paxoskv.client.features.deletion import BATCH_KEYS, Deletion, Selected
from paxoskv.client.features.room import how_to_go_on
from paxoskv.errors import NoSpace
from paxoskv.kv import KV
from paxoskv.leases import lease_of
from paxoskv.locks import is_protected
from paxoskv.wire.space import names_session

from ._keys import KeyOperations
from ._refusals import failed
from ._shares import Share

_FIRST_BATCH: Final = 32  # so many keys take an ordinary slot, and wait behind no long request


class RecursiveDelete(Deletion):
    """One request to delete the keys with a prefix."""

    def __init__(self, kv: KV, keys: KeyOperations, prefix: str) -> None:
        super().__init__(kv._client, prefix, is_protected)
        self._keys = keys

    async def serve(self, share: Share, check_token: Callable[[], Awaitable[object]]) -> int:
        """Delete a batch at a time, and return :attr:`count`.

        ``check_token`` is called before each batch, and may raise.
        """
        slot, size = share.slot, _FIRST_BATCH
        while not self.is_scanned:
            async with slot:
                batch = await self.select(size)
                await check_token()
                try:
                    await self.delete(batch)
                except NoSpace as error:  # its text names members, so only the log may show it
                    raise failed(f"too little disk space, {how_to_go_on(self.count)}") from error
            slot, size = share.bulk_slot, BATCH_KEYS
        return self.count

    def _examine(self, key: str, ver: int, value: bytes) -> Selected | None:
        if names_session(value) and not lease_of(value) and not is_reserved(key):
            return Selected(key, None)
        return super()._examine(key, ver, value)

    async def _examine_again(self, key: str) -> None:
        if await self._keys.delete(key, unless_leased=True):
            self.count += 1
        else:  # only the encoded value shows whether it is kept
            await super()._examine_again(key)
