"""A bank, whose tellers move money by transactions (rule R14). The simulation runs it too.

An account holds its balance, the name of its last write, and whether it has a *note*. That is a
second key, which transfers create and delete, so that purges have something to do. An account that
has never been written has no key. A *cheque* is a key with an amount, which one transaction takes
from an account, and another pays into any account. So it links the two, and is gone afterwards.
Some transfers are fenced by the lock of the *vault*, which their teller may lose at any step. Some
also write the *sign*, a key without a meaning, on which blind sets take and skip their versions.

:mod:`tests.checkers.linearizability.transactions` describes the events, which show for each call
whether the keys record it once or not at all.
"""

from __future__ import annotations

import json
import math
import pickle
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any, ClassVar, Final, NamedTuple

import trio

from paxoskv import (
    KV,
    Compacted,
    Delete,
    Entry,
    Held,
    LeaseLost,
    LockTimeout,
    OutcomeLost,
    Put,
    Unavailable,
    VersionTaken,
)
from paxoskv._base.tasks import unwrapped
from paxoskv.intents import is_intent
from paxoskv.values import to_entry
from tests.checkers.linearizability.history import Event
from tests.checkers.linearizability.transactions import FIRST, TORN, check_transactions
from tests.member.backup.files import Contents, Recording

from .keys import BANK, VAULT
from .stalls import MAX_STALL
from .watcher import RETRY_PAUSE, Watcher
from .workload import SETTLE_TRIES

ACCOUNTS: Final = [f"{BANK}{number}" for number in range(5)]
NOTE: Final = "/note"
CHEQUES: Final = [f"{BANK}{number}/cheque" for number in (1, 3)]
SIGN: Final = f"{BANK}2/sign"
KEYS: Final = [*ACCOUNTS, *(account + NOTE for account in ACCOUNTS), *CHEQUES, SIGN]

STEPS: Final = {
    "transfer": 6, "fenced": 2, "cheque": 2, "stamp": 1, "audit": 2, "update": 1,
    "compare_and_set": 2, "read": 3, "get_many": 2, "get_prefix": 2, "overwrite": 1,
}  # fmt: skip
"""How often a teller takes each, in proportion."""

CANCELLED: Final = 0.1
"""How many of the steps are cancelled early. As many have a timeout that is as short."""

INTENT: Final = "shows an intent"


class Account(NamedTuple):
    """The value of an account. All balances and cheques add up to zero."""

    balance: int = 0
    run: str = FIRST
    has_note: bool = False


def _decoded(val: Any) -> Any:
    """Return the value of an account or a cheque. Over HTTP, it is JSON in bytes."""
    return json.loads(val) if isinstance(val, bytes) else val


def account_of(entry: Entry | None) -> Account:
    return Account(*_decoded(entry and entry.val) or ())


def runs_in(seen: Mapping[str, Entry], accounts: Iterable[str]) -> dict[str, str]:
    """Return the name of the last write of each account."""
    return {key: account_of(seen.get(key)).run for key in accounts}


def check_books(seen: Mapping[str, Entry]) -> Iterator[str]:
    """Yield what is wrong with the entries of all keys, if those contain no half of a transfer."""
    accounts = {key: account_of(seen.get(key)) for key in ACCOUNTS}
    cheques = [_decoded(seen[key].val) for key in CHEQUES if key in seen]
    if total := sum(each.balance for each in accounts.values()) + sum(cheques):
        yield f"the balances add up to {total}: {accounts}, and cheques of {cheques}"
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
        steps: how often it takes each, in proportion.
    """

    LOCK: ClassVar[str] = VAULT

    kv: KV
    name: str
    clock: Callable[[], float]
    write: Callable[[Event], object]
    rng: Random
    round_trip: float
    tolerated: tuple[type[Exception], ...] = ()
    steps: Mapping[str, int] = field(default_factory=lambda: STEPS)
    _serials: Iterator[int] = field(default_factory=count)
    _fence: Held | None = None  # a copy of the handle with which it has last held the vault

    async def step(self) -> None:
        """Make one call, which may be cancelled or time out at any of its steps."""
        rng = self.rng
        (kind,) = rng.choices([*self.steps], [*self.steps.values()])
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
        """Make transfers and read them, which must succeed when nothing fails any more."""
        for kind in "transfer", "fenced", "audit", "get_many", "get_prefix":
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
        await trio.sleep(self.rng.choice((0, 0, MAX_STALL / 2)))  # the members may abort it first
        for _ in range(SETTLE_TRIES):
            with suppress(Unavailable):
                return await self.kv.settle(error)
        return None

    # --- the steps, each of which returns whether it has taken effect ----------------------

    async def _transfer(self, kv: KV, call: str, fence: Held | None = None) -> bool:
        """Move money between two or three accounts, perhaps while comparing another."""
        rng = self.rng
        source, *others = accounts = rng.sample(ACCOUNTS, rng.choice((2, 2, 2, 3)))
        amounts = {key: rng.randint(1, 99) for key in others[: rng.randint(1, 2)]}
        amounts[source] = -sum(amounts.values())
        return await self._transact(kv, call, accounts, amounts, rng.random() < 0.3, fence)

    async def _fenced(self, kv: KV, call: str) -> bool:
        """Try to lock the vault, and write with the latest fence of this teller, however old."""
        is_done, tried = False, trio.Event()
        with suppress(LeaseLost), unwrapped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._hold_vault, tried)
                await tried.wait()
                if self._fence is not None:
                    step = self.rng.choice((self._transfer, self._transfer, self._stamp))
                    is_done = await step(kv, call, self._fence)
                nursery.cancel_scope.cancel()
        return is_done

    async def _hold_vault(self, tried: trio.Event) -> None:
        """Hold the lock for some steps of a transaction, and release or break it; or for all."""
        rng, ttl = self.rng, 0.5 + 10 * self.round_trip
        with suppress(LeaseLost, LockTimeout, Unavailable, *self.tolerated):
            async with self.kv.lock(VAULT, ttl=ttl, wait=rng.choice((0, ttl / 2))) as held:
                self._fence = pickle.loads(pickle.dumps(held))
                self._fenced_off(held.token)
                tried.set()
                trips = rng.choice((rng.uniform(0, 3), rng.uniform(0, 10), math.inf))
                await trio.sleep(trips * self.round_trip)
                if rng.random() < 0.3:
                    await self.kv.delete(VAULT)
                    self._fenced_off(held.token + 1)
        tried.set()

    async def _cheque(self, kv: KV, call: str) -> bool:
        """Pay a cheque into an account. If there is none, draw one on that account."""
        key, cheque = self.rng.choice(ACCOUNTS), self.rng.choice(CHEQUES)
        amount = self.rng.randint(1, 99)

        def move(seen: Mapping[str, Entry]) -> dict[str, Put | Delete]:
            old, paid = account_of(seen.get(key)), seen.get(cheque)
            new = old._replace(balance=old.balance + (_decoded(paid.val) if paid else -amount))
            return {
                key: Put(self._stamped(call, key, new)),
                cheque: Delete() if paid else Put(amount),
            }

        await kv.transact([key, cheque], move)
        return True

    async def _stamp(self, kv: KV, call: str, fence: Held | None = None) -> bool:
        """Write one account and compare another, which needs no record."""
        accounts = self.rng.sample(ACCOUNTS, 2)
        return await self._transact(kv, call, accounts, {accounts[0]: 0}, False, fence)

    async def _transact(
        self,
        kv: KV,
        call: str,
        accounts: list[str],
        amounts: dict[str, int],
        has_note: bool,
        fence: Held | None,
    ) -> bool:
        if fence is not None:
            self.write({"event": "fenced", "call": call, "lock": self.LOCK, "token": fence.token})

        def move(seen: Mapping[str, Entry]) -> dict[str, Put | Delete]:
            run = self._ran(call, runs_in(seen, accounts), amounts)
            writes: dict[str, Put | Delete] = {SIGN: Put(run)} if has_sign else {}
            for key, amount in amounts.items():
                old = account_of(seen.get(key))
                if toggles := has_note and key == accounts[0]:
                    writes[key + NOTE] = Delete() if old.has_note else Put(run)
                writes[key] = Put([old.balance + amount, run, old.has_note != toggles])
            return writes

        has_sign = len(amounts) > 1 and self.rng.random() < 0.2
        listed = accounts[: self.rng.choice((1, 3, 3))]  # the function finds the others
        await kv.transact(listed, move, fence=fence)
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
        await kv.update(key, lambda val: self._stamped(call, key, Account(*_decoded(val) or ())))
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

    async def _overwrite(self, kv: KV, call: str) -> bool:
        """Write the sign blindly, where a transaction may have its outcome by then, or above."""
        seen = await kv.latest(SIGN)
        await trio.sleep(self.rng.uniform(0, 8 * self.round_trip))
        with suppress(VersionTaken):
            await kv.set(SIGN, (seen.ver if seen else -1) + self.rng.choice((2, 2, 3, 9)), call)
        return True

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
                self.write({"event": "history", "key": key, "vers": [each.ver for each in entries]})
        for entry in entries:
            self.saw(entry)
        self._ran(call, runs_in({entry.key: entry for entry in entries}, [key]))
        return True

    async def _get_many(self, kv: KV, call: str) -> bool:
        """Read all keys, or some. For one beside the vault, a limited client gets no page."""
        some = self.rng.sample(ACCOUNTS, self.rng.randint(1, 3))
        keys = self.rng.choice((KEYS, KEYS, [*ACCOUNTS, f"{VAULT}/unused"], ACCOUNTS, some))
        return self._gathered(call, keys, await kv.get_many(keys))

    async def _get_prefix(self, kv: KV, call: str) -> bool:
        """Read all keys by their prefix, and list some of them as well."""
        listed = self.rng.sample(KEYS, self.rng.choice((0, 0, 2)))
        return self._gathered(call, KEYS, await kv.get_many(listed, prefix=BANK))

    # --- the events --------------------------------------------------------------------------

    def _begin(self, at: float | None = None) -> str:
        call = f"{self.name}:{next(self._serials)}"
        self.write({"event": "began", "call": call, "at": self.clock() if at is None else at})
        return call

    def _ran(self, call: str, reads: dict[str, str], writes: Iterable[str] = ()) -> str:
        run = f"{self.name}:{next(self._serials)}"
        self.write({"event": "ran", "call": call, "run": run, "reads": reads, "writes": [*writes]})
        return run

    def _gathered(self, call: str, keys: list[str], seen: Mapping[str, Entry]) -> bool:
        reads = runs_in(seen, [key for key in keys if key in ACCOUNTS])
        self.write({"event": "gathered", "call": call, "reads": reads})
        if strays := [each for each in seen.values() if each.ttl or each.key not in keys]:
            self._wrong(f"get_many {INTENT}: {strays}")
        for problem in check_books(seen) if keys == KEYS else ():
            self._wrong(f"{TORN}: {problem}")
        return True

    def _fenced_off(self, token: int) -> None:
        name = f"{self.name}:{next(self._serials)}"
        loss = {"event": "fenced off", "call": name, "at": self.clock()}
        self.write(loss | {"lock": self.LOCK, "token": token})

    def _stamped(self, call: str, key: str, old: Account) -> list[object]:
        return [*old._replace(run=self._ran(call, {key: old.run}, [key]))]

    def _end(self, call: str, kind: str, *, is_done: bool) -> None:
        end = {"event": "ended", "call": call, "at": self.clock()}
        self.write(end | {"kind": kind, "is_done": is_done})

    def _wrong(self, problem: str) -> None:
        self.write({"event": "wrong", "problem": problem})


def counts(events: Iterable[Event]) -> Iterator[str]:
    """Yield words for the calls that have ended, such as "bank transfer".

    Of those that have had no effect, it counts only the settled, fenced and HTTP ones.
    """
    for each in events:
        if each["event"] != "ended":
            continue
        if each["is_done"]:
            yield f"bank {each['kind']}"
        elif each["kind"].startswith(("settled", "fenced", "HTTP")):
            yield f"bank {each['kind']} without effect"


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
