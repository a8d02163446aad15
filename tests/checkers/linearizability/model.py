"""Makes good histories: clients call a sequential model, and their calls overlap at random."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import count
from random import Random

from .history import APPENDS, Entry, Event, Operation, Outcome, Recorder, operations

Steps = Generator[None, None, None]
"""A client at work. Between two of its steps, other clients may take theirs."""

KEY = "k"
CALLS = ["set", "propose", "get_ver", "get", "latest", "put", "update", "delete", "history"]
MOSTLY_WRITES = [*sorted(APPENDS) * 6, *["put"] * 8, *CALLS]


class Model:
    """A model of one key, and clients that call it. A call reads the key, and ends later.

    Args:
        rng: draws which client takes the next step, and what it calls.
        gaps: whether there are ``set``s beyond the next version.
        calls: the calls to choose from.
        deaths: the share of the writes that fail or stay open.
    """

    def __init__(
        self, rng: Random, gaps: bool = True, calls: Sequence[str] = CALLS, deaths: float = 0.2
    ) -> None:
        self.rng = rng
        self.gaps = gaps
        self.calls = calls
        self.deaths = deaths
        self.top = -1
        self.entries: dict[int, Entry] = {}
        self.events: list[Event] = []
        self.time = count()
        self.values = count(1)
        self.late: list[Entry] = []  # may be written at any time

    def run(self, clients: int, steps: int, read: float = 1.0) -> list[Operation]:
        """Return what clients did in so many steps, and a reader of this share of the versions."""
        at_work = [self.client(f"c{number}") for number in range(clients)]
        for _ in range(steps):
            next(self.rng.choice(at_work))
            if self.late and self.rng.random() < 0.2:
                self.write(self.late.pop())
        reader = self.recorder("reader")
        for ver in range(self.top + 2):
            if self.rng.random() < read:
                operation = reader.invoke("get", KEY, ver=ver)
                returned = [self.entries[ver]] if ver in self.entries else []
                reader.complete(operation, Outcome.OK if returned else Outcome.NONE, *returned)
        return operations(self.events)

    def recorder(self, client: str) -> Recorder:
        return Recorder(client, lambda: float(next(self.time)), self.events.append)

    def client(self, name: str) -> Steps:
        recorder = self.recorder(name)
        while True:
            call = self.rng.choice(self.calls)
            if call in {"set", "propose"}:
                yield from self.decide(recorder, call)
            elif call in APPENDS:
                yield from self.append(recorder, call)
            else:
                yield from self.read(recorder, call)

    def some_version(self) -> int:
        ahead = 3 if self.gaps else 1
        return self.rng.randint(0, self.top + ahead)

    def write(self, entry: Entry) -> bool:
        """Choose an entry if its version is free. Return whether that now holds an equal entry."""
        chosen = self.entries.setdefault(entry.ver, entry)
        self.top = max(self.top, entry.ver)
        return chosen == entry

    def read(self, recorder: Recorder, call: str) -> Steps:
        ver = self.some_version() if call == "get_ver" else None
        operation = recorder.invoke(call.removesuffix("_ver"), KEY, ver=ver)
        yield
        latest = self.entries.get(self.top)
        if ver is not None and ver < self.top and latest and self.rng.random() < 0.2:
            yield
            recorder.complete(operation, Outcome.COMPACTED, latest)
            return
        if call == "history":
            returned = [self.entries[each] for each in sorted(self.entries)]
        else:
            returned = [each for each in [latest if ver is None else self.entries.get(ver)] if each]
        if call == "get":
            returned = [each for each in returned if not each.deleted]
        yield
        is_ok = returned or call == "history"
        recorder.complete(operation, Outcome.OK if is_ok else Outcome.NONE, *returned)

    def decide(self, recorder: Recorder, call: str) -> Steps:
        entry = Entry(KEY, self.some_version(), self.rng.choice([next(self.values), "same"]))
        operation = recorder.invoke(call, KEY, ver=entry.ver, val=entry.val)
        yield
        if self.rng.random() < self.deaths:
            yield from self.die(recorder, operation, entry)
            return
        is_own = self.write(entry)
        yield
        outcome = Outcome.OK if is_own or call == "propose" else Outcome.TAKEN
        recorder.complete(operation, outcome, self.entries[entry.ver])

    def append(self, recorder: Recorder, call: str) -> Steps:
        val = None if call == "delete" else self.rng.choice([next(self.values), "same"])
        operation = recorder.invoke(call, KEY, val=None if call == "update" else val)
        while True:
            yield
            ver = self.top + 1
            below = self.entries.get(ver - 1)
            if call == "delete" and (below is None or below.deleted):
                recorder.complete(operation, Outcome.NONE)
                return
            if call == "create" and below is not None and not below.deleted:
                recorder.complete(operation, Outcome.TAKEN, below)
                return
            if call == "update":
                recorder.attempt(operation, None if below is None else below.val, val)
            yield
            entry = Entry(KEY, ver, val, deleted=call == "delete")
            if self.rng.random() < self.deaths:
                yield from self.die(recorder, operation, entry)
                return
            if ver not in self.entries:
                self.write(entry)
                yield
                recorder.complete(operation, Outcome.OK, entry)
                return

    def die(self, recorder: Recorder, operation: int, entry: Entry) -> Steps:
        """End a write with a failure or an unknown outcome, or never.

        Unless it failed, it may be written later.
        """
        what = self.rng.choice(["failed", "maybe", "settled", *["unknown"] * 3])
        if what == "failed":
            recorder.complete(operation, Outcome.FAILED)
            return
        if self.rng.random() < self.deaths:  # so that a key goes on although most writers die
            self.write(entry)
        elif entry.ver not in self.entries and self.rng.random() < 0.6:
            self.late.append(entry)
        if what != "unknown":
            recorder.complete(operation, Outcome.UNKNOWN, entry)
        yield
        if what == "settled" and entry.val != "same":
            settle = recorder.invoke("settle", KEY, ver=entry.ver, of=operation)
            yield
            # This writes the entry if its version is free. An equal one may be there: a tombstone.
            self.write(entry)
            yield
            if self.entries[entry.ver] is entry:
                recorder.complete(settle, Outcome.OK, entry)
            else:
                recorder.complete(settle, Outcome.NONE)
