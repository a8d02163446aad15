"""A bank, whose tellers move money by transactions (rule R14). The simulation runs it too.

An account holds its balance, the name of its last write, and whether it has a *note*. That is a
second key, which transfers create and delete, so that purges have something to do. An account that
has never been written has no key. :mod:`tests.checkers.linearizability.transactions` describes the
events, which show for each call whether the keys record it once or not at all.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import trio

from paxoskv import KV, Compacted, Delete, Entry, OutcomeLost, Put, Unavailable, VersionTaken
from paxoskv.client.client import Client
from paxoskv.intents import is_intent
from paxoskv.values import to_entry
from tests.checkers.linearizability.history import Event
from tests.checkers.linearizability.transactions import FIRST, check_transactions
from tests.member.backup.files import Contents, Recording

from .keys import BANK
from .watcher import RETRY_PAUSE, Watcher
from .workload import SETTLE_TRIES

ACCOUNTS: Final = [f"{BANK}{number}" for number in range(5)]
NOTE: Final = "/note"
KEYS: Final = [*ACCOUNTS, *(account + NOTE for account in ACCOUNTS)]

STEPS: Final = {
    "transfer": 8, "stamp": 1, "audit": 2, "update": 1, "compare_and_set": 2, "read": 3,
}  # fmt: skip
"""How often a teller takes each, in proportion."""

CANCELLED: Final = 0.1
"""How many of the steps are cancelled early. As many have a timeout that is as short."""

DELAYED, STALLED = 0.1, 0.01
"""How many of a transaction's proposals are held up for a few round trips, and for long."""

MAX_STALL: Final = 2.0
"""For how many seconds at most. Most stalled transactions outlast their intents."""

INTENT: Final = "shows an intent"


class Account(NamedTuple):
    """The value of an account. All balances add up to zero."""

    balance: int = 0
    run: str = FIRST
    has_note: bool = False


def account_of(entry: Entry | None) -> Account:
    return Account(*(entry and entry.val) or ())


def runs_in(seen: Mapping[str, Entry], accounts: Iterable[str]) -> dict[str, str]:
    """Return the name of the last write of each account."""
    return {key: account_of(seen.get(key)).run for key in accounts}


def check_books(seen: Mapping[str, Entry]) -> Iterator[str]:
    """Yield what is wrong with the entries of all keys, if those contain no half of a transfer."""
    accounts = {key: account_of(seen.get(key)) for key in ACCOUNTS}
    if total := sum(each.balance for each in accounts.values()):
        yield f"the balances add up to {total}: {accounts}"
    for key, account in accounts.items():
        if account.has_note != (key + NOTE in seen):
            yield f"{key} is {account}, but its note is {seen.get(key + NOTE)}"


def check_backup(backup: Contents) -> Iterator[str]:
    """Yield what is wrong with the bank in a backup that has succeeded."""
    stored = {key: backup.latest[key] for key in KEYS if backup.latest.get(key, (0, None))[1]}
    yield from (f"{INTENT} in {key}" for key, (_, value) in stored.items() if is_intent(value))
    for problem in check_books({key: to_entry(key, *each) for key, each in stored.items()}):
        yield f"has half a transfer: {problem}"


def check_bank(events: Iterable[Event], last: Mapping[str, Entry]) -> Iterator[str]:
    """Yield what is wrong with the events of all tellers, given a snapshot after their end."""
    events = [*events]
    yield from (each["problem"] for each in events if each["event"] == "wrong")
    yield from (f"in the end, {problem}" for problem in check_books(last))
    yield from check_transactions(events, runs_in(last, ACCOUNTS))


def stalls(
    rng: Random, round_trip: float, on_stall: Callable[[], object] = lambda: None
) -> AbstractContextManager[object]:
    """Hold up single proposals of transactions during a block.

    A step has one frame for all keys, and is over in a round trip. Without this, a fault would
    hardly ever leave a committed transaction, let alone half of one, to the members.
    """
    decide = Client.decide_at_once

    async def stalled(client: Client, *args: Any, **options: Any) -> Any:
        if rng.random() < STALLED:
            on_stall()
            await trio.sleep(rng.uniform(0, MAX_STALL))
        elif rng.random() < DELAYED:
            await trio.sleep(rng.uniform(0, 8 * round_trip))
        return await decide(client, *args, **options)

    return patch.object(Client, "decide_at_once", stalled)


class _RefusedError(Exception):
    """What the function of an audit may raise, with the entries that it has seen."""


@dataclass
class Teller:
    """The calls of one process. Several tasks may take its steps.

    Attributes:
        name: no other process has it.
        clock: gives the times of the events.
        write: records the events, perhaps in another thread.
        round_trip: about how many seconds one takes.
        tolerated: the errors that faults may cause, besides ``Unavailable``.
    """

    kv: KV
    name: str
    clock: Callable[[], float]
    write: Callable[[Event], object]
    rng: Random
    round_trip: float
    tolerated: tuple[type[Exception], ...] = ()
    _serials: Iterator[int] = field(default_factory=count)

    async def step(self) -> None:
        """Make one call, which may be cancelled or time out at any of its steps."""
        rng = self.rng
        (kind,) = rng.choices([*STEPS], [*STEPS.values()])
        early, luck = self.round_trip * rng.uniform(0.5, 8), rng.random()
        kv = self.kv.with_timeout(early) if luck > 1 - CANCELLED else self.kv
        with trio.move_on_after(early if luck < CANCELLED else math.inf):
            await self.make(kind, kv)

    async def make(self, kind: str, kv: KV) -> bool:
        """Make one of the ``STEPS``. Return whether it has certainly taken effect."""
        call, is_done = self._begin(), None
        step: Callable[[KV, str], Awaitable[bool]] = getattr(self, f"_{kind}")
        with suppress(Compacted, OutcomeLost, *self.tolerated):
            try:
                is_done = await step(kv, call)
            except Unavailable as error:
                is_done = error.maybe is not None and await self._settle(error)
                kind = f"settled {kind}" if error.maybe else kind
        if is_done is not None:
            self._end(call, kind, is_done=is_done)
        return bool(is_done)

    async def say_goodbye(self) -> None:
        """Make a transfer and an audit, which must succeed when nothing fails any more."""
        for kind in "transfer", "audit":
            while not await self.make(kind, self.kv):  # noqa: ASYNC110
                await trio.sleep(RETRY_PAUSE)

    async def back_up(self) -> None:
        """Make a backup in memory. The command takes so long to start that a run has only a few."""
        call = self._begin()
        for problem in check_backup(await Recording().back_up(self.kv)):
            self._wrong(f"a backup {problem}")
        self._end(call, "backup", is_done=True)

    def saw(self, entry: Entry) -> None:
        """Record an entry that may be old, as that of a watch."""
        if entry.ttl is not None or entry.key not in KEYS:
            self._wrong(f"a watch or a history {INTENT}: {entry}")
        elif entry.key in ACCOUNTS:
            call = self._begin(at=0)
            self._ran(call, {entry.key: account_of(entry).run})
            self._end(call, "old entry", is_done=True)

    async def _settle(self, error: Unavailable) -> bool | None:
        for _ in range(SETTLE_TRIES):
            with suppress(Unavailable):
                return await self.kv.settle(error)
        return None

    # --- the steps, each of which returns whether it has taken effect ----------------------

    async def _transfer(self, kv: KV, call: str) -> bool:
        """Move money between two or three accounts, perhaps while comparing another."""
        rng = self.rng
        source, *others = accounts = rng.sample(ACCOUNTS, rng.choice((2, 2, 2, 3)))
        amounts = {key: rng.randint(1, 99) for key in others[: rng.randint(1, 2)]}
        amounts[source] = -sum(amounts.values())
        return await self._transact(kv, call, accounts, amounts, has_note=rng.random() < 0.3)

    async def _stamp(self, kv: KV, call: str) -> bool:
        """Write one account and compare another, which needs no record."""
        accounts = self.rng.sample(ACCOUNTS, 2)
        return await self._transact(kv, call, accounts, {accounts[0]: 0}, has_note=False)

    async def _transact(
        self, kv: KV, call: str, accounts: list[str], amounts: dict[str, int], *, has_note: bool
    ) -> bool:
        def move(seen: Mapping[str, Entry]) -> dict[str, Put | Delete]:
            run = self._ran(call, runs_in(seen, accounts), amounts)
            writes: dict[str, Put | Delete] = {}
            for key, amount in amounts.items():
                old = account_of(seen.get(key))
                if toggles := has_note and key == accounts[0]:
                    writes[key + NOTE] = Delete() if old.has_note else Put(run)
                writes[key] = Put([old.balance + amount, run, old.has_note != toggles])
            return writes

        await kv.transact(accounts[: self.rng.choice((1, 3, 3))], move)  # it finds the others
        return True

    async def _audit(self, kv: KV, call: str) -> bool:
        """Take a snapshot, as the result of a transaction or as the error of its function."""

        def refuse(seen: Mapping[str, Entry]) -> None:
            raise _RefusedError(dict(seen))

        try:
            seen = await kv.transact(KEYS, self.rng.choice((refuse, lambda _: None)))
        except _RefusedError as error:
            (seen,) = error.args
        self._ran(call, runs_in(seen, ACCOUNTS))
        for problem in check_books(seen):
            self._wrong(f"in a snapshot, {problem}")
        return True

    async def _update(self, kv: KV, call: str) -> bool:
        key = self.rng.choice(ACCOUNTS)
        await kv.update(key, lambda val: self._stamped(call, key, Account(*val or ())))
        return True

    async def _compare_and_set(self, kv: KV, call: str) -> bool:
        """Write the next version, and after a loss go on from an entry that the error shows."""
        key = self.rng.choice(ACCOUNTS)
        seen = await kv.latest(key)
        for _ in range(4):
            try:
                ver = 0 if seen is None else seen.ver + 1
                await kv.set(key, ver, self._stamped(call, key, account_of(seen)))
            except VersionTaken as error:
                seen = self.rng.choice((error.entry, error.latest))
            except Compacted as error:
                seen = error.latest
            else:
                return True
        return False

    async def _read(self, kv: KV, call: str) -> bool:
        """Read one account, by any of the calls that can."""
        key = self.rng.choice(ACCOUNTS)
        match self.rng.choice(("get", "get", "scan", "history")):
            case "get":
                entries = [*filter(None, [await kv.get(key)])]
            case "scan":
                entries = [entry async for entry in kv.scan(key)]
            case "history":
                entries = await kv.history(key)
        for entry in entries:
            self.saw(entry)
        self._ran(call, runs_in({entry.key: entry for entry in entries}, [key]))
        return True

    # --- the events --------------------------------------------------------------------------

    def _begin(self, at: float | None = None) -> str:
        call = f"{self.name}:{next(self._serials)}"
        self.write({"event": "began", "call": call, "at": self.clock() if at is None else at})
        return call

    def _ran(self, call: str, reads: dict[str, str], writes: Iterable[str] = ()) -> str:
        run = f"{self.name}:{next(self._serials)}"
        self.write({"event": "ran", "call": call, "run": run, "reads": reads, "writes": [*writes]})
        return run

    def _stamped(self, call: str, key: str, old: Account) -> list[object]:
        return [*old._replace(run=self._ran(call, {key: old.run}, [key]))]

    def _end(self, call: str, kind: str, *, is_done: bool) -> None:
        end = {"event": "ended", "call": call, "at": self.clock()}
        self.write(end | {"kind": kind, "is_done": is_done})

    def _wrong(self, problem: str) -> None:
        self.write({"event": "wrong", "problem": problem})


def counts(events: Iterable[Event]) -> Iterator[str]:
    """Yield a word for each call that has taken effect or was settled, such as "bank transfer"."""
    for each in events:
        if each["event"] == "ended" and (each["is_done"] or each["kind"].startswith("settled")):
            yield f"bank {each['kind']}"


class BankWatcher(Watcher):
    """Watches the whole bank for a teller."""

    def __init__(self, teller: Teller, *args: Any) -> None:
        super().__init__(teller.kv, BANK, *args, is_prefix=True)
        self._record = teller.saw

    async def lag(self) -> list[str]:
        """Compare the values: an aborted attempt changes the version, and no watch shows that."""
        latest = {entry.key: entry.val async for entry in self._kv.scan(self.key)}
        seen = {key: entry.val for key, entry in self._seen.items() if not entry.deleted}
        return sorted(key for key in latest | seen if latest.get(key) != seen.get(key))
