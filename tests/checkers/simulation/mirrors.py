"""A client that mirrors all keys, and what its mirror must hold."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from contextvars import copy_context

from paxoskv import KV, Mirror, Unavailable
from paxoskv.intents import is_intent
from paxoskv.paxos.messages import Instance
from paxoskv.values import to_entry
from tests.checkers.chaos.mirror import Progress, entries

from .aborts import written_at
from .observer import is_hidden
from .watchers import Watcher

MAX_AGE = 10.0
"""In seconds, long after the last fault. The network may still be slow."""


class MirrorWatcher(Watcher):
    """A host on which one client after the other keeps a mirror."""

    _mirror: Mirror | None = None

    async def run(self) -> None:
        self._life = self._rng.choice((1.0, 1.0, 1000.0))  # most mirrors begin amid the writes
        await super().run()

    async def _use(self, kv: KV) -> None:
        self._mirror, self._context = None, copy_context()  # which selects the clock of its host
        while self._mirror is None:
            began = next(self._observer.order)
            # On a slow network, a short timeout never suffices for a page with an unfinished write.
            view = kv.with_timeout(max(self._timeout, MAX_AGE)) if self._calm else kv
            with suppress(Unavailable):
                async with view.mirror("") as self._mirror:
                    self.violations += self._missing(self._mirror, began)
                    await self._follow_mirror(self._mirror)
        self.violations.append(f"the mirror of {self._host} has not outlasted an outage")

    async def _follow_mirror(self, mirror: Mirror) -> None:
        progress = Progress()
        while True:
            before = progress.held
            for entry in progress.look(mirror):
                self._network.trace.note(self._host, "mirrors", entry)
                chosen = self._observer.chosen[Instance(entry.key, entry.ver)].proposal
                is_no_value = chosen.value is None or is_intent(chosen.value)
                if is_no_value or to_entry("", 0, chosen.value).val != entry.val:
                    self.violations.append(f"{self._host} mirrors {entry}, but chosen is {chosen}")
                self._check_is_written(entry, before.get(entry.key))
            await mirror.wait(self._rng.choice((0.01, 1.0, None)))

    def _missing(self, mirror: Mirror, before: float) -> Iterator[str]:
        """Yield each key that the mirror holds in an older state than it had at a moment."""
        held, due, deleted = entries(mirror), {}, {}
        for (key, ver), chosen in sorted(self._observer.chosen.items()):
            if not is_hidden(key) and chosen.order < before:
                due[key] = written_at(self._observer, key, ver)
            if chosen.proposal.value is None:
                deleted[key] = ver
        for key, ver in due.items():
            if (held[key].ver if key in held else deleted.get(key, -1)) < ver:
                yield f"the mirror of {self._host} lacks version {ver} of {key!r}"

    def check(self) -> list[str]:
        if self._mirror is None:
            return [*self.violations, f"the mirror of {self._host} is never loaded"]
        if (age := self._context.run(lambda: self._mirror.age)) > MAX_AGE:
            self.violations.append(f"the mirror of {self._host} is {age} s old")
        return [*self.violations, *self._missing(self._mirror, math.inf)]
