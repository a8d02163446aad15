"""The watches of one client, and whether they have caught up with the cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NoReturn

import trio

from paxoskv import KV, Entry
from tests.checkers.linearizability.history import Outcome, Recorder

RETRY_PAUSE = 0.05
"""Seconds after a call that has failed."""


class Watcher:
    """One watch of a key or a prefix, which goes on after errors.

    Args:
        kv: the client.
        key: the key or the prefix.
        recorder: records each entry, so that it is checked against what was written.
        expected: the errors that faults may cause.
        is_prefix: whether to watch a prefix.
    """

    def __init__(
        self,
        kv: KV,
        key: str,
        recorder: Recorder,
        expected: tuple[type[Exception], ...],
        *,
        is_prefix: bool = False,
    ) -> None:
        self.key = key
        self._kv = kv
        self._recorder = recorder
        self._expected = expected
        self._is_prefix = is_prefix
        self._entries: AsyncIterator[Entry] = (kv.watch_prefix if is_prefix else kv.watch)(key)
        self._seen: dict[str, Entry] = {}

    async def run(self) -> NoReturn:
        """Take entries until cancelled."""
        while True:
            await self.step()

    async def step(self) -> None:
        """Wait for the next entry, or for an error.

        Raises:
            AssertionError: the entry is of another key, or no newer than the one before.
        """
        try:
            entry = await anext(self._entries)
        except self._expected:
            await trio.sleep(RETRY_PAUSE)
            return
        self._record(entry)
        is_watched = entry.key.startswith(self.key) if self._is_prefix else entry.key == self.key
        assert is_watched, f"the watch of {self.key!r} yields {entry}"
        before = self._seen.get(entry.key)
        assert before is None or before.ver < entry.ver, f"a watch yields {before}, then {entry}"
        self._seen[entry.key] = entry

    def _record(self, entry: Entry) -> None:
        self._recorder.complete(self._recorder.invoke("watch", entry.key), Outcome.OK, entry)

    async def lag(self) -> list[str]:
        """Read the keys, and return those of which the watch has not yielded the latest entry."""
        if self._is_prefix:
            latest = {entry.key: entry.ver async for entry in self._kv.scan(self.key)}
            seen = {key: entry.ver for key, entry in self._seen.items() if not entry.deleted}
        else:
            entry = await self._kv.latest(self.key)
            latest = {} if entry is None else {entry.key: entry.ver}
            seen = {key: entry.ver for key, entry in self._seen.items()}
        return sorted({key for key, _ in latest.items() ^ seen.items()})
