"""The mirror of one client, and whether it has caught up with the cluster."""

from __future__ import annotations

from typing import NoReturn

import trio

from paxoskv import KV, Entry, Mirror
from paxoskv.values import decode_value
from tests.checkers.linearizability.history import Outcome, Recorder

from .watcher import RETRY_PAUSE

LOOK_INTERVAL = 0.5
"""Seconds that it waits for a change at a time, since the wait of a thread cannot be cancelled."""


def entries(mirror: Mirror) -> dict[str, Entry]:
    """Return what a mirror holds, with the versions that its users do not see."""
    versions = sorted(mirror._versions().copy().items())
    return {key: Entry(key, ver, decode_value(value)) for key, (ver, value) in versions}


class Progress:
    """Checks that no key of one mirror goes back to an older version, or returns unchanged."""

    def __init__(self) -> None:
        self.held: dict[str, Entry] = {}
        self._highest: dict[str, int] = {}

    def look(self, mirror: Mirror) -> list[Entry]:
        """Return the entries that are new since the last look."""
        before, self.held = self.held, entries(mirror)
        new = [each for key, each in self.held.items() if each != before.get(key)]
        for entry in new:
            highest = self._highest.get(entry.key, -1)
            assert entry.ver > highest, f"a mirror goes back from version {highest} to {entry}"
            self._highest[entry.key] = entry.ver
        return new


class MirrorWatcher:
    """Like a :class:`.Watcher` of a prefix. A mirror's first contents are recorded as a scan."""

    def __init__(
        self, kv: KV, key: str, recorder: Recorder, expected: tuple[type[Exception], ...]
    ) -> None:
        self.key = key
        self._kv = kv
        self._recorder = recorder
        self._expected = expected
        self._progress = Progress()

    async def run(self) -> NoReturn:
        """Follow the prefix until cancelled. Only the entry of a mirror may fail."""
        while True:
            loaded, scan = False, self._recorder.invoke("scan", self.key)
            try:
                async with self._kv.mirror(self.key) as mirror:
                    loaded = True
                    self._recorder.complete(scan, Outcome.OK, *self._progress.look(mirror))
                    await self._follow(mirror)
            except self._expected:
                assert not loaded, "a mirror has not outlasted an outage"
                self._recorder.complete(scan, Outcome.FAILED)
                await trio.sleep(RETRY_PAUSE)

    async def _follow(self, mirror: Mirror) -> NoReturn:
        while True:
            revision = mirror.revision
            for entry in self._progress.look(mirror):
                watch = self._recorder.invoke("watch", entry.key)
                self._recorder.complete(watch, Outcome.OK, entry)
            await mirror.wait(LOOK_INTERVAL, after=revision)

    async def lag(self) -> list[str]:
        """Read the keys, and return those in which the mirror differs."""
        latest = {(entry.key, entry.ver) async for entry in self._kv.scan(self.key)}
        held = {(key, entry.ver) for key, entry in self._progress.held.items()}
        return sorted({key for key, _ in latest ^ held})
