"""The watch of a prefix that skips no version, and how it tells whether a purge has hidden any.

A purge leaves no trace of the keys that it forgets, except that it raises their *range version*.
The watch has *handled* such a version if it has delivered all changes that were forgotten with it.
No two runs share a version, and each forgets only keys that were deleted before its first step. So
a key that begins above a range version is evidence, in two cases:

- A feed without a gap reports it. That feed has reported all the forgotten keys before, because a
  purge waits until every member knows their tombstones.
- The caller's ``after`` has it, so an earlier watch has come that far.

A scan follows each gap in the feeds. If its pages show a range version without such evidence, the
caller gets an error, and then a tombstone for each purged key that may have had a value.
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
        self._is_handled: dict[int, bool] = {}  # by range version; if not, the caller was told
        self._passed: set[int] = set()  # the versions that are handled once no key is behind
        self._maybe_purged: list[str] = []  # the tracked keys up to the highest range version
        self._may_have_lost = False  # whether those may be purged at a version that is not handled

    async def _step(self) -> None:
        with naming(f"watch_prefix {self._prefix!r}"):
            if self._following.purged:
                return await self._judge_purge(min(self._following.purged))
            if self._following.is_complete:
                self._is_loading = False
                for key, ver in self._unconfirmed.items():
                    raise NeverReachedError.of(key, ver)
            # After a loss, these go first: with a new key, `after` would pass for evidence.
            if self._maybe_purged and (self._may_have_lost or not self._behind):
                await self._check_purged_keys()
                if self._ready or self._may_have_lost:
                    return None
        return await (self._catch_up() if self._behind else self._listen())

    async def _listen(self) -> None:
        while self._passed:
            self._on_purge(self._passed.pop(), is_handled=True)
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

    async def _read(self, key: str) -> tuple[list[Known], ProtocolError | str]:
        """Leave out what the members remember of a key that was delivered, purged and forgotten."""
        run, end = await super()._read(key)
        if key in self._at:
            return run, end
        purges = [at for at, known in enumerate(run) if is_purged(known)]
        start = max([at for at in purges if self._is_handled.get(run[at][VERSION])], default=0)
        # If the run has skipped the purge that forgot them, nobody can tell whether these are new.
        unclear = run[start : len(run) if end else max(purges, default=0)]
        highest = max(self._is_handled, default=NO_TOP)
        if any(known[VERSION] < highest and not is_purged(known) for known in unclear):
            return [], end or "missed"
        return run[start:], end

    async def _next_run(self, key: str, at: int, read: list[Known]) -> list[Known] | None:
        newest = self._behind[key]
        if at == NO_TOP and newest[VERSION] < max(self._is_handled, default=NO_TOP):
            # This may be a late report of a key that was delivered, purged, and then forgotten.
            newest = self._behind[key] = await self._whole.get(self._namespace + key) or newest
        if not read and self._is_forgettable(key, newest):
            return [newest]
        return await super()._next_run(key, at, read)

    def _may_pass(self, key: str, ver: int, read: list[Known]) -> bool:
        has_value = read[-1][VALUE] is not None if read else self._has_value.get(key, False)
        if has_value is not False:
            return has_value is None and self._is_handled.get(ver, False)
        begins_above = ver < self._behind[key][VERSION]
        if begins_above and self._following.is_complete:
            self._passed.add(ver)
        elif begins_above:
            self._on_purge(ver, is_handled=ver < _FIRST_LOSSY)
        return begins_above or ver in self._is_handled

    def _on_purge(self, ver: int, *, is_handled: bool, was_told: bool = False) -> None:
        if ver in self._is_handled:
            return
        self._is_handled[ver] = is_handled
        highest = max(self._is_handled)
        self._maybe_purged = [key for key, at in self._at.items() if at <= highest]
        self._may_have_lost |= not is_handled and bool(self._maybe_purged)
        if not (is_handled or was_told):
            self._ready.append((self._prefix, to_known(ver, PURGED), "forgotten"))

    async def _judge_purge(self, ver: int) -> None:
        """Look for evidence that a range version is handled, or that the caller knows it is not."""

        async def begins_there(key: str) -> bool:
            return await self._whole.read(self._namespace + key, ver, names_latest=False) == PURGED

        async def has_witness(keys: Iterable[str]) -> bool:
            witnesses = nsmallest(_MAX_WITNESSES, keys, key=self._at.__getitem__)
            return any(await map_concurrently(begins_there, witnesses))

        if ver not in self._is_handled:
            at = self._at
            is_handled = ver < _FIRST_LOSSY or await has_witness(k for k in at if at[k] > ver)
            # The caller gets the purge's own tombstone only after an error.
            was_told = not is_handled and await has_witness(k for k in at if at[k] == ver)
            self._on_purge(ver, is_handled=is_handled, was_told=was_told)
        self._following.purged.remove(ver)

    def _is_forgettable(self, key: str, latest: Known) -> bool:
        """Return whether a key is purged, and all its changes have been delivered."""
        is_handled = is_purged(latest) and self._is_handled.get(latest[VERSION], False)
        return is_handled and not self._has_value.get(key)

    async def _check_purged_keys(self) -> None:
        """Read some keys that may be purged. Stop tracking those that are, or report their loss.

        Otherwise the watch would grow with each key that has ever existed (rule R12).
        """
        keys, namespace = self._maybe_purged[-MAX_COLUMN_KEYS:], self._namespace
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
            elif latest[VERSION] in self._is_handled and self._may_have_lost:
                self._behind.pop(key, None)
                is_new = latest[VERSION] > self._at[key]
                self._move(key, latest, is_change=is_new and key in self._has_value)
        self._may_have_lost &= bool(self._maybe_purged)
