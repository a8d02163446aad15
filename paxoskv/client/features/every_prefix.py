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

A scan looks up some keys after their page, and may then find one that begins above a later purge.
Once delivered, that key would pass for evidence. So the range versions are read again before that.
"""

from __future__ import annotations

from heapq import nsmallest
from typing import Final

from paxoskv._base.naming import naming
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import Client
from paxoskv.client.namespace import ClientView
from paxoskv.errors import ProtocolError, TooLarge
from paxoskv.limits import MAX_COLUMN_KEYS, MAX_MIRROR_BYTES, MIB
from paxoskv.paxos.messages import NO_TOP
from paxoskv.paxos.operation import VALUE, VERSION, Known, next_version, to_known, value_of
from paxoskv.paxos.purging import PURGED, is_purged

from .every import EveryVersion, NeverReachedError
from .following import AllKeysWatch
from .many import read_pass

_MAX_SAMPLE: Final = 32  # keys that are asked whether they begin at a range version
_MAX_PURGES: Final = 1024  # range versions; one that is no longer known may cause a needless error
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
        # Without `after`, the current entries. None is delivered before all are read, or a later
        # page could skip changes that the caller makes meanwhile.
        self._loaded: dict[str, Known] | None = {} if after is None else None
        self._loaded_bytes = 0
        # The versions of `after` that no member has shown yet. The prefix may be from an error.
        self._unconfirmed = {key: ver for key, ver in self._at.items() if key != prefix}
        self._is_handled: dict[int, bool] = {}  # by range version; if not, the caller was told
        self._passed: set[int] = set()  # the versions that are handled once no key is behind
        # By range version: the first and the last key that the watch has stopped tracking.
        self._forgotten: dict[int, tuple[str, str]] = {}
        self._maybe_purged: list[str] = []  # the tracked keys up to the highest range version
        self._may_have_lost = False  # whether those may be purged at a version that is not handled
        self._may_be_past_purge = False  # whether `_behind` may be later than the range versions

    async def _step(self) -> None:
        with naming(f"watch_prefix {self._prefix!r}"):
            if self._loaded is not None:
                return await self._load(self._loaded)
            if self._may_be_past_purge:
                await self._following.read_purged()
                self._may_be_past_purge = False
            if self._following.purged:
                return await self._judge_purge(min(self._following.purged))
            if self._following.is_complete:
                for key, ver in self._unconfirmed.items():
                    raise NeverReachedError.of(key, ver)
            # After a loss, these go first: with a new key, `after` would pass for evidence.
            if self._maybe_purged and (self._may_have_lost or not self._behind):
                await self._check_purged_keys()
                if self._ready or self._may_have_lost:
                    return None
        return await (self._catch_up() if self._behind else self._listen())

    async def _load(self, loaded: dict[str, Known]) -> None:
        """Read more of the current entries, and queue them all once they are complete."""
        if self._loaded_bytes > MAX_MIRROR_BYTES:
            raise TooLarge(
                f"watch_prefix {self._prefix!r}: its current values have over "
                f"{MAX_MIRROR_BYTES // MIB} MiB; watch a longer prefix, or begin with after={{}}"
            )
        for key, newest in await self._following.step():
            if isinstance(newest, ProtocolError):
                self._ready.append((key, newest, ""))
            elif newest[VERSION] >= next_version(before := loaded.get(key)):
                loaded[key], self._at[key] = newest, newest[VERSION]  # a further scan checks it
                self._loaded_bytes += len(newest[VALUE] or b"") - len(value_of(before) or b"")
        if self._following.is_complete:
            for key, newest in loaded.items():
                self._move(key, newest, is_change=newest[VALUE] is not None)
            self._is_handled, self._loaded = dict.fromkeys(self._following.purged, True), None

    async def _listen(self) -> None:
        while self._passed:
            self._on_purge(self._passed.pop(), is_handled=True)
        is_scanning = not self._following.is_complete
        for key, newest in await self._following.step():
            if isinstance(newest, ProtocolError):
                self._unconfirmed.pop(key, None)
                self._ready.append((key, newest, ""))
                continue
            if newest[VERSION] >= self._unconfirmed.get(key, NO_TOP):
                self._unconfirmed.pop(key, None)
            if newest[VERSION] > self._at.get(key, NO_TOP):
                self._behind[key], self._may_be_past_purge = newest, is_scanning

    async def _next_run(self, key: str, at: int, read: list[Known]) -> list[Known] | None:
        if at == NO_TOP and (handled := [ver for ver, yes in self._is_handled.items() if yes]):
            # The key may have been delivered and forgotten, although members remember its changes.
            spans = [ver for ver, (low, high) in self._forgotten.items() if low <= key <= high]
            ver = max(spans or handled)
            run, _ = await self._recall(key, ver - 1)
            if spans and not run:  # the members that have answered may not have thawed yet
                chosen = await self._whole.read(self._namespace + key, ver, names_latest=False)
                run = [to_known(ver, PURGED)] if chosen == PURGED else []
            if run and is_purged(run[0]) and self._may_pass(key, run[0][VERSION], read):
                return run
            if spans and run and run[0][VERSION] > ver:  # nobody knows where its new changes begin
                if self._behind[key][VERSION] < ver:  # a late report, which was delivered before
                    return [to_known(ver, PURGED)]
                return None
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

    def _on_purge(self, ver: int, *, is_handled: bool) -> None:
        if ver in self._is_handled:
            return
        self._is_handled[ver] = is_handled
        if len(self._is_handled) > _MAX_PURGES:
            del self._is_handled[oldest := next(iter(self._is_handled))]
            self._forgotten.pop(oldest, None)
        highest = max(self._is_handled)
        self._maybe_purged = [key for key, at in self._at.items() if at <= highest]
        self._may_have_lost |= not is_handled and bool(self._maybe_purged)
        if not is_handled:
            self._ready.append((self._prefix, to_known(ver, PURGED), "forgotten"))

    async def _judge_purge(self, ver: int) -> None:
        """Look for evidence that a range version is handled."""

        async def begins_there(key: str) -> bool:
            return await self._whole.read(self._namespace + key, ver, names_latest=False) == PURGED

        if ver not in self._is_handled:
            above = (key for key, at in self._at.items() if at > ver)
            sample = nsmallest(_MAX_SAMPLE, above, key=self._at.__getitem__)
            is_handled = ver < _FIRST_LOSSY or any(await map_concurrently(begins_there, sample))
            self._on_purge(ver, is_handled=is_handled)
        self._following.purged.remove(ver)

    async def _check_purged_keys(self) -> None:
        """Read some keys that may be purged. Stop tracking those that are, or report their loss.

        Otherwise the watch would grow with each key that has ever existed (rule R12).
        """
        keys, namespace = self._maybe_purged[-MAX_COLUMN_KEYS:], self._namespace
        found = await read_pass(self._whole, [namespace + key for key in keys])
        del self._maybe_purged[-len(keys) :]
        for key in keys:
            latest = found[namespace + key]
            if latest is None or not is_purged(latest) or latest[VERSION] < self._at[key]:
                continue
            self._unconfirmed.pop(key, None)
            if self._is_handled.get(ver := latest[VERSION]) and not self._has_value.get(key):
                low, high = self._forgotten.get(ver, (key, key))
                self._forgotten[ver] = min(low, key), max(high, key)
                del self._at[key]
                self._has_value.pop(key, None)
            elif ver in self._is_handled and self._may_have_lost:
                self._behind.pop(key, None)
                self._move(key, latest, is_change=ver > self._at[key] and key in self._has_value)
        self._may_have_lost &= bool(self._maybe_purged)
