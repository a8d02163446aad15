"""Writes that each client records, and a watch with ``every=True`` that must deliver them all."""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from random import Random
from typing import NoReturn

import trio

from paxoskv import KV, Compacted, Entry, OutcomeLost, Put
from tests.checkers.linearizability.changes import Change, Told, check_changes
from tests.checkers.linearizability.history import Event

from .keys import AUDIT
from .watcher import RETRY_PAUSE

KEYS = [f"{AUDIT}{number}" for number in range(5)]
"""All clients write them. Each value is unique."""

TWICE = "delivers one write twice"


class Audit:
    """The writes and the watch of one client. The watch pauses, and begins anew with ``after``.

    Args:
        name: no other process has it.
        write: records the events.
        expected: the errors that faults may cause.
    """

    key = AUDIT

    def __init__(
        self,
        kv: KV,
        name: str,
        write: Callable[[Event], object],
        rng: Random,
        expected: tuple[type[Exception], ...],
    ) -> None:
        self._kv, self._name, self._write, self._rng = kv, name, write, rng
        self._expected = expected
        self._serials = count()
        self._after: dict[str, int] = {}
        self._last: dict[str, int] | None = None  # the versions of its last writes

    def _note(self, event: str, entry: Entry, **more: object) -> None:
        fields = {"key": entry.key, "ver": entry.ver, "val": entry.val, "time": time.monotonic()}
        self._write({"event": event, "client": self._name, **fields, **more})

    def _value(self) -> str:
        return f"{self._name}.{next(self._serials)}"

    async def step(self) -> None:
        """Make one change, or two in a transaction."""
        keys, luck, began = self._rng.sample(KEYS, 2), self._rng.random(), time.monotonic()
        if luck < 0.3:
            try:
                changed = await self._kv.transact(
                    keys, lambda _: {key: Put(self._value()) for key in keys}
                )
            except OutcomeLost:
                return
            entries = [*changed.values()]
        elif luck < 0.6:
            entries = [await self._kv.delete(keys[0])]
        else:
            entries = [await self._kv.put(keys[0], self._value())]
        for entry in filter(None, entries):
            self._note("wrote", entry, began=began)

    async def run(self) -> NoReturn:
        """Take entries until cancelled."""
        while True:
            changes = self._kv.watch_prefix(AUDIT, after={**self._after}, every=True)
            for _ in range(self._rng.choice((10, 1000))):
                try:
                    entry = await anext(changes)
                except Compacted as error:
                    self._note("missed", error.latest)
                except self._expected:
                    await trio.sleep(RETRY_PAUSE)
                else:
                    self._note("saw", entry)
                    self._after[entry.key] = entry.ver
                if self._last is None and self._rng.random() < 0.05:
                    await trio.sleep(self._rng.random())

    async def write_all(self) -> dict[str, int]:
        """Write each key, and return the versions."""
        began, written = time.monotonic(), {}
        for key in KEYS:
            entry = await self._kv.put(key, self._value())
            self._note("wrote", entry, began=began)
            written[key] = entry.ver
        return written

    async def lag(self) -> list[str]:
        """Write each key a last time, and return those of which the watch has not come so far."""
        if self._last is None:
            self._last = await self.write_all()
        return [key for key, ver in self._last.items() if self._after.get(key, -1) < ver]


def check_audit(events: Iterable[Event], *, has_purges: bool) -> Iterator[str]:
    """Yield what is wrong with the events of all clients, of which each has its own in order.

    A change is what was acknowledged to its writer. No client knows which of them a purge has
    forgotten, so with purges, any error excuses those that had been written before it.
    """
    events = [*events]
    wrote = {(each["key"], each["ver"]): each for each in events if each["event"] == "wrote"}
    changes: dict[str, list[Change]] = defaultdict(list)
    for (key, ver), each in sorted(wrote.items()):
        changes[key].append(Change(ver, each["began"] if has_purges else math.inf))
    by_client: dict[str, list[Event]] = defaultdict(list)
    for each in events:
        if each["event"] != "wrote":
            by_client[each["client"]].append(each)
    for client, own in by_client.items():
        told = [Told(e["time"], e["key"], e["ver"], e["event"] == "missed") for e in own]
        found = [*check_changes(told, changes, is_complete=False), *_check_values(own, wrote)]
        yield from (f"the audit of {client} {each}" for each in found)


def _check_values(own: list[Event], wrote: dict[tuple[str, int], Event]) -> Iterator[str]:
    """Yield the wrong values. After an error, the newest may be one that an abort has put back."""
    announced = {(each["key"], each["ver"]) for each in own if each["event"] == "missed"}
    values: set[str] = set()
    for each in (each for each in own if each["event"] == "saw"):
        instance, val = (each["key"], each["ver"]), each["val"]
        if val != wrote.get(instance, each)["val"]:
            yield f"sees {each}, but written is {wrote[instance]}"
        if val is not None and val in values and instance not in announced:
            yield f"{TWICE}: {each}"
        values.add(val)


def counts(events: Iterable[Event]) -> Counter[str]:
    """Return how many changes were written and seen, and how often some were missed."""
    return Counter(f"audit {each['event']}" for each in events)
