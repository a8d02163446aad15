"""What a client calls: everything, at random, with values that mostly name the client and the step.

The simulation (`tests.checkers.simulation`) uses it as well.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any

import trio

from paxoskv import KV, Compacted, Denied, Entry, OutcomeLost, Unavailable, VersionTaken
from tests.checkers.linearizability.history import Outcome, Recorder

from .backoffs import BackoffError
from .keys import UNRECORDED

HOT = ["hot", "warm", "g.gaps", "g.gone"]
"""The keys that are used all the time. ``g.gaps`` also gets sets beyond its next version."""

SAME = ["same", 1, True, None]
"""Values that several clients write, so that an equal value need not be the client's own."""

CALLS = {
    "put": 5, "update": 5, "set": 4, "propose": 2, "delete": 1,
    "get": 3, "get_ver": 3, "latest": 3, "history": 1, "scan": 2, "compact": 0.25,
}  # fmt: skip
"""How often each is called, in proportion."""

CALLS_WITH_CREATE = CALLS | {"create": 5, "delete": 4, "get_many": 2}
"""Only a key that is deleted often can be created often."""

READS = {"get": 3, "get_ver": 3, "latest": 3, "get_many": 1, "history": 1, "scan": 1}
"""The calls of a client that may not write."""

WRITES = "put", "update", "update", "set"
"""The calls of a client that keeps a key busy."""

CANCELLED = 0.03
"""How many of the calls are cancelled early."""

SETS_CANCELLED = 5
"""How many times as often an exclusive set is cancelled, so that enough wins go unreported."""

TWINS = 0.2
"""How many of the exclusive sets are made twice, by two tasks at once or one after the other."""

TOMBSTONE = object()
"""In place of a value, it turns a set into ``delete(key, ver)``."""

COMPACT_PATIENCE = 2.0
"""After so many seconds, a compaction is cancelled."""

DENIED_PAUSE = 0.01
"""A denial takes no time. Without this pause in seconds, a simulated clock could stand still."""

SET_TRIES = 1, 1, 4
"""How many versions a client tries in a row, if it loses them."""

SETTLE_TRIES = 5
"""How often a client asks what became of a write before it leaves that open."""

LatestChosen = Entry | list[Entry] | None
"""What a call returns."""

Repeat = Callable[[], Awaitable[object]]


class Workload:
    """Calls of one client, each recorded.

    Args:
        recorder: records the calls.
        name: the name of the client, which no other client has.
        rng: draws the calls.
        key: draws the key of a call.
        calls: how often each is called, in proportion.
        cancelled: how many of the calls are cancelled early. It may be changed.

    Attributes:
        kv: the client to call. It must be set first, and may be replaced by the next one.
        open: the writes of unknown outcome, each with its id and its error, until it is found out.
        tolerated: the errors that faults may cause, besides ``Unavailable``. They leave the
            outcome of a call unknown.
        denials: ``Denied``, if the client's rights may change. Such a call has written nothing.
        exclusive: how many of the sets are exclusive.
        gaps: the keys that also get sets beyond their next version.
        after: where scans begin, if there are keys before it that are in no history.
        padding: how many absent keys a ``get_many`` adds, so that it reads a page.
    """

    kv: KV
    tolerated: tuple[type[Exception], ...] = ()
    denials: tuple[type[Denied], ...] = ()
    exclusive = 0.7
    gaps: Sequence[str] = ("g.gaps",)
    after = ""
    padding = 0

    def __init__(
        self,
        recorder: Recorder,
        name: str,
        rng: Random,
        key: Callable[[], str],
        calls: Mapping[str, float] = CALLS,
        cancelled: float = CANCELLED,
    ) -> None:
        self.open: list[tuple[int, Unavailable]] = []
        self._recorder = recorder
        self._name = name
        self._rng = rng
        self._key = key
        self._calls = calls
        self.cancelled = cancelled
        self._steps = count()
        self._sessions = 0
        self._session_of: KV | None = None
        self._known: dict[str, int] = {}  # by key, the highest version that it was shown

    async def step(self) -> None:
        """Make one call. If its outcome is unknown, mostly try to find it out."""
        (call,) = self._rng.choices([*self._calls], [*self._calls.values()])
        await self.make(call, self._key())

    async def make(self, call: str, key: str) -> None:
        """Make a call, one of those in ``CALLS_WITH_CREATE``."""
        match call:
            case "put":
                await self.put(key)
            case "create":
                value = self._value()
                await self._call("create", key, lambda: self.kv.create(key, value), val=value)
            case "update":
                await self.update(key)
            case "set" | "propose":
                await self._decide_until_won(call, key)
            case "delete":
                await self._call("delete", key, lambda: self.kv.delete(key), cancel=False)
            case "get":
                await self._call("get", key, lambda: self.kv.get(key))
            case "get_many":
                await self._get_many([key, self._key(), self._key()])
            case "get_ver":
                ver = self._version(key)
                await self._call("get", key, lambda: self.kv.get(key, ver), ver=ver)
            case "latest":
                await self._call("latest", key, lambda: self.kv.latest(key))
            case "history":
                await self._call("history", key, lambda: self.kv.history(key))
            case "scan":
                await self._scan()
            case "compact":
                await self._compact(key)

    async def put(self, key: str) -> bool:
        """Put a new value. Return whether it was certainly written."""
        value = self._value()
        return await self._call("put", key, lambda: self.kv.put(key, value), val=value)

    async def update(self, key: str) -> bool:
        """Compute a new value from the latest. Return whether it was certainly written."""
        step = next(self._steps)

        def function(base: Any) -> Any:
            counted = base[2] if isinstance(base, list) and len(base) > 2 else 0
            value = [self._name, step, counted + 1]
            self._recorder.attempt(operation, base, value)
            return value

        operation = self._recorder.invoke("update", key)
        return await self._end(operation, lambda: self.kv.update(key, function), self.cancelled)

    async def _decide_until_won(self, call: str, key: str) -> None:
        """Write a version. After a loss, perhaps go on with the next, or after the latest.

        Some loops read before each attempt, so that their reads come to take the turn.
        """
        ver, reads_first = self._version(key), self._rng.random() < 0.3
        for _ in range(self._rng.choice(SET_TRIES)):
            if reads_first:
                await self.make("latest", key)
                ver = self._known.get(key, -1) + 1
            value = self._value()
            if call == "set" and self._rng.random() < self.exclusive:
                has_won = await self._compete(key, ver, value)
            else:
                has_won = await self._decide(call, key, ver, value)
            if has_won or self._known.get(key, -1) < ver:
                return
            ver = self._rng.choice((ver, self._known[key], self._known[key])) + 1

    def _record_latest(self, error: VersionTaken) -> None:
        """Record ``latest`` as a read of its version, so that it must be what is chosen there."""
        entry, latest = error.entry, error.latest
        assert latest.key == entry.key
        assert latest.ver >= entry.ver
        read = self._recorder.invoke("get", latest.key, ver=latest.ver)
        self._recorder.complete(read, Outcome.OK, latest)
        self._known[latest.key] = max(latest.ver, self._known.get(latest.key, -1))

    async def _decide(self, call: str, key: str, ver: int, value: Any) -> bool:
        """Make a ``propose``, or a set that is not exclusive."""
        make = partial(self.kv.set, exclusive=False) if call == "set" else self.kv.propose
        operation = self._recorder.invoke(call, key, ver=ver, val=value)
        repeat = partial(self._decide, call, key, ver, value)
        return await self._end(operation, lambda: make(key, ver, value), self.cancelled, repeat)

    async def _compete(self, key: str, ver: int, value: Any) -> bool:
        """Make an exclusive set or delete, and perhaps an equal one, which must not win too."""
        rng, wins = self._rng, []
        value = TOMBSTONE if rng.random() < 0.1 else value

        async def attempt() -> None:
            wins.append(await self._win(key, ver, value))

        if rng.random() < TWINS:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(attempt)
                if rng.random() < 0.5:
                    nursery.start_soon(attempt)
        await attempt()
        return any(wins)

    async def _win(self, key: str, ver: int, value: Any) -> bool:
        """Make one attempt of an exclusive write. A repeat may follow, in this task or another."""
        deletes = value is TOMBSTONE

        async def write() -> Entry:
            if not deletes:
                return await self.kv.set(key, ver, value)
            if (entry := await self.kv.delete(key, ver)) is None:
                tombstone = Entry(key, ver, None, deleted=True)
                raise VersionTaken(tombstone, tombstone)
            return entry

        async def repeat() -> None:
            if self._rng.random() < 0.5:
                await self._win(key, ver, value)
            else:
                async with trio.open_nursery() as nursery:
                    for _ in range(self._rng.choice((1, 1, 1, 2))):
                        nursery.start_soon(self._win, key, ver, value)

        given = {"deletes": True} if deletes else {"val": value}
        operation = self._recorder.invoke(
            "set", key, ver=ver, exclusive=True, session=self._session(), **given
        )
        return await self._end(operation, write, min(SETS_CANCELLED * self.cancelled, 0.4), repeat)

    def _session(self) -> str:
        """Return a name for the present ``kv``. A client knows only of its own attempts."""
        if self._session_of is not self.kv:
            self._session_of, self._sessions = self.kv, self._sessions + 1
        return f"{self._name}/{self._sessions}"

    async def _get_many(self, keys: list[str]) -> None:
        """Record a ``get`` of each key, which lasts as long as the whole call."""
        gets = {key: self._recorder.invoke("get", key) for key in dict.fromkeys(keys)}
        try:
            found = await self.kv.get_many(
                [*keys, *(f"{keys[0]}~{n}" for n in range(self.padding))]
            )
        except (Unavailable, *self.tolerated, *self.denials):
            for operation in gets.values():
                self._recorder.complete(operation, Outcome.FAILED)
            return
        assert [*found] == [key for key in gets if key in found]
        for key, operation in gets.items():
            if key in found:
                self._recorder.complete(operation, Outcome.OK, found[key])
            else:
                self._recorder.complete(operation, Outcome.NONE)

    async def _scan(self) -> None:
        prefix, limit = self._rng.choice(["", "e", "g", HOT[0]]), self._rng.choice([None, 3])

        async def scan() -> list[Entry]:
            # Unrecorded keys come last, so they take no place of another.
            entries = self.kv.scan(prefix, limit=limit, after=self.after or None)
            return [entry async for entry in entries if not entry.key.startswith(UNRECORDED)]

        await self._call("scan", prefix, scan, limit=limit, after=self.after)

    async def _compact(self, key: str) -> None:
        """Compact a key or all keys. This writes no version, so it is in no history."""
        with trio.move_on_after(COMPACT_PATIENCE), suppress(Unavailable, Denied, *self.tolerated):
            await self.kv.compact(self._rng.choice([key, ""]))

    async def _call(
        self,
        call: str,
        key: str,
        make: Callable[[], Awaitable[LatestChosen]],
        *,
        cancel: bool = True,
        **given: Any,
    ) -> bool:
        operation = self._recorder.invoke(call, key, **given)
        return await self._end(operation, make, self.cancelled * cancel)

    async def _end(
        self,
        operation: int,
        make: Callable[[], Awaitable[LatestChosen]],
        cancelled: float,
        repeat: Repeat | None = None,
    ) -> bool:
        """Make a call, and record how it ended. Return whether it succeeded.

        Args:
            cancelled: the probability that it is cancelled early.
            repeat: makes the call again, if that is safe.
        """
        returned: list[Entry] = []
        outcome = Outcome.UNKNOWN
        unavailable: Unavailable | None = None
        early = self._rng.random() < cancelled
        limit = self._rng.expovariate(100) if early else math.inf
        with trio.move_on_after(limit) as scope, suppress(OutcomeLost, *self.tolerated):
            try:
                found = await make()
            except VersionTaken as error:
                outcome, returned = Outcome.TAKEN, [error.entry]
                self._record_latest(error)
            except BackoffError:  # its value must never appear
                outcome = Outcome.FAILED
            except self.denials:
                outcome = Outcome.FAILED
                await trio.sleep(DENIED_PAUSE)
            except Compacted as error:
                outcome, returned = Outcome.COMPACTED, [error.latest]
            except Unavailable as error:
                unavailable = error
            else:
                returned = (
                    found if isinstance(found, list) else [found] if found is not None else []
                )
                outcome = Outcome.OK if returned or isinstance(found, list) else Outcome.NONE
        if unavailable is not None:
            if unavailable.maybe is None:
                self._recorder.complete(operation, Outcome.FAILED)
            else:
                self._recorder.complete(operation, Outcome.UNKNOWN, unavailable.maybe)
                await self._find_out(operation, unavailable, repeat)
            return False
        self._recorder.complete(operation, outcome, *returned)
        for entry in returned:
            self._known[entry.key] = max(entry.ver, self._known.get(entry.key, -1))
        if scope.cancelled_caught and repeat and self._rng.random() < 0.8:
            await repeat()
        return outcome is Outcome.OK

    async def _find_out(self, write: int, error: Unavailable, repeat: Repeat | None) -> None:
        """Leave a write of unknown outcome alone, repeat it, settle it, or do both."""
        self.open.append((write, error))
        what = self._rng.choice(["leave", "repeat", "both", "settle", "settle"])
        if what in {"repeat", "both"} and repeat:
            await repeat()
        if what in {"settle", "both"}:
            for _ in range(SETTLE_TRIES):
                if not self.open or await self.settle():
                    return

    async def settle(self) -> bool:
        """Ask what became of the write that was left open last. Return whether that is known."""
        write, error = self.open.pop()
        maybe = error.maybe
        assert maybe is not None
        operation = self._recorder.invoke(
            "settle", maybe.key, ver=maybe.ver, of=write, session=self._session()
        )
        try:
            if await self.kv.settle(error):
                self._recorder.complete(operation, Outcome.OK, maybe)
            else:
                self._recorder.complete(operation, Outcome.NONE)
        except Compacted as compacted:
            self._recorder.complete(operation, Outcome.COMPACTED, compacted.latest)
        except OutcomeLost:
            self._recorder.complete(operation, Outcome.UNKNOWN)
        except Unavailable as again:
            self._recorder.complete(operation, Outcome.UNKNOWN)
            self.open.append((write, again))
            return False
        except (*self.tolerated, *self.denials):
            self._recorder.complete(operation, Outcome.UNKNOWN)
            self.open.append((write, error))
            return False
        return True

    def _value(self) -> Any:
        if self._rng.random() < 0.1:
            return self._rng.choice(SAME)
        return [self._name, next(self._steps)]

    def _version(self, key: str) -> int:
        """Draw the next version of a key, or one nearby."""
        ahead = [0, 1, 1, 1, 2, 4] if key in self.gaps else [-20, -3, -1, 0, 1, 1, 1, 1]
        return max(0, self._known.get(key, -1) + self._rng.choice(ahead))
