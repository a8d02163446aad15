"""The watch of a prefix that skips no version, and how it tells whether a purge has hidden any.

A purge leaves no trace of the keys that it forgets, except that it raises their *range version*.
The watch has *handled* such a version if it has delivered all changes that were forgotten with it.
A run forgets only keys that were deleted before its first step. So each of these is evidence:

- A feed without a gap reports a new key that begins above that version. That feed has reported all
  the forgotten keys before, because a purge waits until every member knows their tombstones.
- The caller's ``after`` has such a new key, so an earlier watch has come that far.

A scan follows each gap in the feeds. If its pages show a range version without such evidence, the
caller gets an error.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nsmallest
from typing import Final

from paxoskv._base.naming import naming
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import Client
from paxoskv.client.namespace import ClientView
from paxoskv.errors import ProtocolError
from paxoskv.limits import MAX_COLUMN_KEYS
from paxoskv.paxos.messages import NO_TOP
from paxoskv.paxos.operation import VALUE, VERSION, Known, to_known
from paxoskv.paxos.purging import PURGED, is_purged

from .every import EveryVersion, NeverReachedError
from .following import AllKeysWatch
from .many import read_pass

_MAX_WITNESSES: Final = 32  # keys that are asked whether they begin at a range version
_FIRST_LOSSY: Final = 2  # a lower range version has forgotten no key that ever had a value


class EveryOfPrefix(EveryVersion):
    """The iterator of ``watch_prefix(prefix, after, every=True)``."""

    def __init__(
        self,
        client: ClientView,
        whole: Client,
        namespace: str,
        prefix: str,
        after: dict[str, int] | None,
    ) -> None:
        super().__init__(whole, namespace, after or {})
        self._following, self._prefix = AllKeysWatch(client, prefix, self._at), prefix
        self._is_loading = after is None  # until then, a key begins with its current entry
        # The versions of `after` that no member has shown yet. The prefix may be from an error.
        self._unconfirmed = {key: ver for key, ver in self._at.items() if key != prefix}
        self._is_handled: dict[int, bool] = {}  # by range version; if not, the caller is told
        self._passed: set[int] = set()  # the versions that are handled once no key is behind
        self._untold: int | None = None  # a version of which the caller is still to be told
        self._maybe_purged: list[str] = []  # the tracked keys below the latest of those versions
        self._may_have_lost = False  # whether that version is not handled

    async def _step(self) -> None:
        following = self._following
        with naming(f"watch_prefix {self._prefix!r}"):
            for ver in sorted(following.purged - self._is_handled.keys()):
                await self._judge_purge(ver)
            following.purged.clear()
        if following.is_complete:
            self._is_loading = False
            for key, ver in self._unconfirmed.items():
                raise NeverReachedError.of(key, ver)
        if self._may_have_lost and self._maybe_purged:
            # These go first. After a new key, the caller's `after` would pass for evidence.
            await self._check_purged_keys()
        elif self._behind:
            await self._catch_up()
        elif self._untold is None:
            await self._listen()
            return
        if self._untold is not None and (self._ready or not self._maybe_purged):
            if not (self._ready and self._ready[0][2]):  # that error tells the caller too
                self._ready.appendleft((self._prefix, to_known(self._untold, PURGED), "forgotten"))
            self._untold = None

    async def _listen(self) -> None:
        while self._passed:
            self._on_purge(self._passed.pop(), is_handled=True)
        await self._check_purged_keys()
        scanned = self._following.scanned
        for key, newest in await self._following.step():
            if isinstance(newest, ProtocolError):
                self._unconfirmed.pop(key, None)
                self._ready.append((key, newest, ""))
                continue
            if newest[VERSION] >= self._unconfirmed.get(key, NO_TOP):
                self._unconfirmed.pop(key, None)
            if self._is_loading and key > scanned and key not in self._at:
                self._move(key, newest, is_change=newest[VALUE] is not None)
            elif newest[VERSION] > self._at.get(key, NO_TOP):
                self._behind[key] = newest
        if self._is_loading and not scanned:  # earlier purges precede the current entries
            self._is_handled |= dict.fromkeys(self._following.purged, True)

    async def _next_run(self, key: str, full: str) -> list[Known] | None:
        newest = self._behind[key]
        if key not in self._at and newest[VERSION] < max(self._is_handled, default=NO_TOP):
            # This may be a late report of a key that was delivered, purged, and then forgotten.
            newest = self._behind[key] = await self._whole.get(full) or newest
        if self._is_forgettable(key, newest):
            return [newest]
        return await super()._next_run(key, full)

    def _may_pass_purge(self, key: str, ver: int, newest: Known) -> bool:
        if key in self._has_value:
            return self._has_value[key] is None and self._is_handled.get(ver, False)
        if ver not in self._is_handled and ver < newest[VERSION]:  # the key begins above it
            if self._following.is_complete:
                self._passed.add(ver)
            else:
                self._on_purge(ver, is_handled=ver < _FIRST_LOSSY)
        return ver in self._is_handled or ver < newest[VERSION]

    def _on_purge(self, ver: int, *, is_handled: bool) -> None:
        if ver in self._is_handled:
            return
        self._is_handled[ver] = is_handled
        if not is_handled:
            self._untold, self._may_have_lost = ver, True
        elif not self._maybe_purged:
            self._may_have_lost = False
        highest = max(self._is_handled)
        self._maybe_purged = [key for key, at in self._at.items() if at <= highest]

    async def _judge_purge(self, ver: int) -> None:
        """Look for evidence that a range version is handled, or that the caller knows it is not."""

        async def begins_there(key: str) -> bool:
            return await self._whole.read(self._namespace + key, ver, names_latest=False) == PURGED

        async def has_witness(keys: Iterable[str]) -> bool:
            witnesses = nsmallest(_MAX_WITNESSES, keys, key=self._at.__getitem__)
            return any(await map_concurrently(begins_there, witnesses))

        positions = self._at.items()
        is_handled = ver < _FIRST_LOSSY or await has_witness(k for k, at in positions if at > ver)
        # The caller gets the purge's own tombstone only with an error.
        was_told = not is_handled and await has_witness(k for k, at in positions if at == ver)
        untold = self._untold
        self._on_purge(ver, is_handled=is_handled)
        if was_told:
            self._untold = untold

    def _is_forgettable(self, key: str, latest: Known) -> bool:
        """Return whether a key is purged, and all its changes have been delivered."""
        is_handled = is_purged(latest) and self._is_handled.get(latest[VERSION], False)
        return is_handled and not self._has_value.get(key)

    async def _check_purged_keys(self) -> None:
        """Read some keys that may be purged. Stop tracking those that are, or report their loss.

        Otherwise the watch would grow with each key that has ever existed (rule R12).
        """
        if not (keys := self._maybe_purged[-MAX_COLUMN_KEYS:]):
            return
        namespace = self._namespace
        with naming(f"watch_prefix {self._prefix!r}"):
            found = await read_pass(self._whole, [namespace + key for key in keys], None, namespace)
        del self._maybe_purged[-len(keys) :]
        for key in keys:
            latest = found[namespace + key]
            if latest is None or not is_purged(latest) or latest[VERSION] < self._at[key]:
                continue
            self._unconfirmed.pop(key, None)
            if self._is_forgettable(key, latest):
                del self._at[key]
                self._has_value.pop(key, None)
            elif self._may_have_lost and key in self._has_value and latest[VERSION] > self._at[key]:
                self._behind.pop(key, None)
                self._skip_to(key, latest)
