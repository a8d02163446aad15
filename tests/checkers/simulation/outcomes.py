"""Writes that insist on their outcome, and the check that each was told the true one."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any

import trio

from paxoskv import KV, Compacted, Entry, OutcomeLost, Unavailable, VersionTaken
from paxoskv.values import decode_value
from tests.checkers.linearizability.history import Outcome, Recorder
from tests.support.tasks import in_new_task

from .clients import PATIENCE
from .observer import Observer
from .processes import HERE

UNKNOWN = "nobody can tell the outcome"
UNTRUE = "the writers were told"
"""How the two violations begin."""

SETTLED = "settled writes"
"""Counts the writes that learned their outcome only from ``settle``."""

REPEATED = "repeated sets"
"""Counts the attempts of a set that follow a timeout or a cancellation."""


class Outcomes:
    """What the writers of a run were told. No two writes of a key have the same string."""

    def __init__(self, observer: Observer, counts: Counter[str]) -> None:
        self._observer = observer
        self.counts = counts
        self._values: dict[str, list[str]] = defaultdict(list)
        self._totals: Counter[str] = Counter()

    def on_written(self, key: str, value: str | int) -> None:
        """Take note of a value that was written, or of an amount that was added."""
        if isinstance(value, int):
            self._totals[key] += value
        else:
            self._values[key].append(value)

    async def settle(self, kv: KV, call: str, error: Unavailable) -> bool | None:
        """Return whether a write has taken effect. None, if that stays unknown, ends the run."""
        self.counts[SETTLED] += 1
        try:
            return await kv.with_timeout(PATIENCE).settle(error)
        except (Compacted, OutcomeLost, Unavailable) as last:
            self.on_unknown(call, f"{error}; then {last!r}")
            return None

    def on_unknown(self, call: str, why: str) -> None:
        """End the run, because the outcome of a write stays unknown."""
        self._observer.violated(f"{UNKNOWN} of {HERE.get()}'s {call}: {why}")

    def check(self) -> None:
        """Check that exactly the writes are chosen whose writers were told so, each once."""
        chosen: dict[str, list[Any]] = defaultdict(list)
        for (key, _), decided in sorted(self._observer.chosen.items()):
            if decided.proposal.value is not None:
                chosen[key].append(decode_value(decided.proposal.value))
        for key in sorted({*chosen, *self._values, *self._totals}):
            values = Counter(each for each in chosen[key] if isinstance(each, str))
            told = Counter(self._values[key])
            if values != told:
                wrong = f"chosen are also {[*values - told]}, but not {[*told - values]}"
                self._observer.violated(f"{UNTRUE} other values of {key!r}: {wrong}")
            total = chosen[key][-1] if chosen[key] and not values else 0
            if total != self._totals[key]:
                self._observer.violated(f"{UNTRUE} that {key!r} is {self._totals[key]}: {total}")


class Writer:
    """A client that settles or repeats each write of unknown outcome at once.

    Its calls are recorded, except those that count, which the totals check.
    """

    def __init__(
        self, host: str, kv: KV, recorder: Recorder, outcomes: Outcomes, rng: Random
    ) -> None:
        self.host = host
        self._kv = kv
        self._recorder = recorder
        self._outcomes = outcomes
        self._rng = rng
        self._steps = count()

    async def write(self, call: str, key: str) -> None:
        """Make a put, update, add, create, delete or set, or count with a loop of sets."""
        here = HERE.set(self.host)
        try:
            if call == "count":
                await self._count(key)
            else:
                await (self._add(key) if call == "add" else self._write(call, key))
        finally:
            HERE.reset(here)

    async def _add(self, key: str) -> None:
        amount = self._rng.getrandbits(40)  # so that no two errors cancel out
        try:
            await self._kv.add(key, amount)
        except Unavailable as error:
            if error.maybe is None or not await self._outcomes.settle(self._kv, "add", error):
                return
        self._outcomes.on_written(key, amount)

    async def _count(self, key: str) -> None:
        """Add one as a user's loop does. All writers of a version propose the same value."""
        while True:
            try:
                seen = await self._kv.get(key)
                await self._insist(key, *(seen.ver + 1, seen.val + 1) if seen else (0, 1))
            except (VersionTaken, Compacted, Unavailable):  # only the `get` can time out
                continue
            except OutcomeLost as error:
                self._outcomes.on_unknown("set", str(error))
            else:
                self._outcomes.on_written(key, 1)
            return

    async def _insist(self, key: str, ver: int, value: int) -> None:
        """Repeat a set until it has an answer. Some attempts are cancelled, or have a new task."""
        rng = self._rng
        while True:
            limit = rng.expovariate(rng.choice((5, 100))) if rng.random() < 0.2 else math.inf
            with trio.move_on_after(limit), suppress(Unavailable):
                if rng.random() < 0.5:
                    await in_new_task(self._kv.set, key, ver, value)
                else:
                    await self._kv.set(key, ver, value)
                return
            self._outcomes.counts[REPEATED] += 1

    async def _write(self, call: str, key: str) -> None:
        kv, recorder, value = self._kv, self._recorder, f"{self.host} {next(self._steps)}"
        given: dict[str, Any] = {} if call in {"update", "delete"} else {"val": value}
        if call == "set":
            try:
                latest = await kv.latest(key)
            except Unavailable:
                return
            given |= {"ver": 0 if latest is None else latest.ver + 1, "exclusive": True}
        operation = recorder.invoke(call, key, **given)

        def replace(base: Any) -> str:
            recorder.attempt(operation, base, value)
            return value

        calls = {
            "put": lambda: kv.put(key, value),
            "update": lambda: kv.update(key, replace),
            "create": lambda: kv.create(key, value),
            "delete": lambda: kv.delete(key),
            "set": lambda: kv.set(key, given["ver"], value),
        }
        try:
            entry: Entry | None = await calls[call]()
        except VersionTaken as error:
            recorder.complete(operation, Outcome.TAKEN, error.entry)
            return
        except Compacted:
            recorder.complete(operation, Outcome.FAILED)
            return
        except Unavailable as error:
            if not await self._find_out(operation, call, error):
                return
        else:
            if entry is None:
                recorder.complete(operation, Outcome.NONE)
                return
            recorder.complete(operation, Outcome.OK, entry)
        if call != "delete":
            self._outcomes.on_written(key, value)

    async def _find_out(self, write: int, call: str, error: Unavailable) -> bool:
        """Return whether a write that has raised an error has taken effect."""
        recorder, maybe = self._recorder, error.maybe
        if maybe is None:
            recorder.complete(write, Outcome.FAILED)
            return False
        recorder.complete(write, Outcome.UNKNOWN, maybe)
        operation = recorder.invoke("settle", maybe.key, ver=maybe.ver, of=write)
        is_written = await self._outcomes.settle(self._kv, call, error)
        if is_written:
            recorder.complete(operation, Outcome.OK, maybe)
        elif is_written is not None:
            recorder.complete(operation, Outcome.NONE)
        return bool(is_written)
