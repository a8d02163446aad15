"""Explores the commit protocol of transactions (rule R14), in all interleavings of a small scene.

The other systems show that each version is decided once. So here a version is a write-once
register, and :class:`Protocol` restates :mod:`paxoskv.transactions` on such registers. A process
yields a batch of steps, which then happen in any order, between those of all others.

- A process may stop for good at any step, and the answer to a proposal may be lost.
- A caller may give up at any moment, and settle its call, while its attempt goes on.
- Nobody takes a write turn, because those are only a hint.
- A member may take any intent for expired at once, and act on that arbitrarily late.
- Old versions are dropped, a set may skip versions, and a purge raises a tombstone's version.
- Transactions may choose the same slot for their records. Whoever finds it in use waits, which is
  one of the things that may happen when the real code draws another.

In each state, all clients are taken as dead, and the members clear what is left. No transaction may
then be half written, and some serial order must explain all results and respect real time.

``get_many`` reads each key at a moment of its own, and must not show half a transaction. Its scenes
keep all versions. So dropped versions and purges, after which it begins again, are left to the
simulation, and so is its single pass before the cluster's first transaction, which needs clocks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable, Iterator
from enum import Enum, auto
from functools import cache
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

HALF: Final = "half a transaction is written"
NO_ORDER: Final = "no serial order explains the results"
TORN: Final = "get_many shows half a transaction"
STUCK: Final = "the members cannot clear an intent"

PAUSE: Final = "#"
"""The key of the pause. That of a record is the name of its slot, followed by this."""


class Flaw(Enum):
    """A safeguard that is removed on purpose."""

    A_READ_TAKES_THE_OLD_VALUE_OF_AN_INTENT = auto()
    AN_UPDATE_DOES_NOT_WAIT = auto()
    COMPARED_KEYS_ARE_NOT_READ_AGAIN = auto()
    WRITTEN_KEYS_ARE_NOT_READ_AGAIN = auto()
    AN_ATTEMPT_DECIDES_WITHOUT_ITS_CALLER = auto()
    THE_RECORD_IS_DELETED_WITH_THE_NEW_VALUES = auto()
    A_DROPPED_DECISION_COUNTS_AS_LOST = auto()
    SETTLE_ONLY_LOOKS = auto()
    A_SINGLE_WRITE_WINS_BELOW_A_SET = auto()
    A_MEMBER_DELETES_A_RECORD_TOO_SOON = auto()
    A_MEMBER_ABORTS_WITHOUT_A_TOMBSTONE = auto()
    A_MEMBER_IGNORES_THE_RECORD = auto()
    ANY_RECORD_COUNTS = auto()
    A_MEMBER_DOES_NOT_READ_THE_KEY_AGAIN = auto()
    THE_PAUSE_IS_NOT_READ_AGAIN = auto()
    THE_FIRST_TRANSACTION_IS_NOT_ANNOUNCED = auto()
    A_BACKUP_OUTLASTS_ITS_PAUSE = auto()
    A_SLOT_IS_TAKEN_ABOVE_AN_OPEN_RECORD = auto()
    THE_FENCE_IS_NOT_READ_AGAIN = auto()
    GET_MANY_TAKES_NO_MARKS = auto()
    GET_MANY_TAKES_NO_THIRD_PASS = auto()
    GET_MANY_IGNORES_AN_INTENT_OF_ITS_FIRST_PASS = auto()
    GET_MANY_IGNORES_THE_TRANSACTIONS_THAT_A_KEY_MOVES_PAST = auto()


class Staged(NamedTuple):
    """The intent on a written key. ``record`` is empty if that is the only one.

    All intents of an attempt have the same ``serial``, and no others.
    """

    old: str | None
    new: str | None
    record: str
    record_ver: int
    serial: str


class Record(NamedTuple):
    """The intent that commits the staged versions in ``links``. A pause has none."""

    links: tuple[tuple[str, int], ...] = ()


Value: TypeAlias = str | Staged | Record | None
Values: TypeAlias = tuple[tuple[str, Value], ...]
Versions: TypeAlias = tuple[tuple[int, Value], ...]
Store: TypeAlias = tuple[tuple[str, Versions], ...]
"""The versions that each key keeps, in ascending order. Version 0 of the pause stands for none."""


class Do(Enum):
    """What a step does. The first three return a version and its value."""

    LATEST = auto()
    READ = auto()  # the same, once that is no intent
    NEWER = auto()  # any later version that is no intent: a lagging member may not know the latest
    UP_TO_LATEST = auto()  # returns all versions up to that of `LATEST`: they never change
    UP_TO_NEWER = auto()  # the same for `NEWER`
    PROPOSE = auto()  # returns whether it has won; None: that is unknown; or else `DROPPED`
    APPEND = auto()  # the same, but it loses below a later version
    INQUIRE = auto()  # the same, but it proposes nothing
    IS_WANTED = auto()  # returns whether the caller still waits


class Step(NamedTuple):
    do: Do
    key: str = ""
    ver: int = 0
    value: Value = None

    def __str__(self) -> str:
        return " ".join(str(each) for each in (self.do.name.lower(), *self[1:]) if each)


class Effect(NamedTuple):
    """What a call has read and written at one moment."""

    reads: Values = ()
    writes: Values = ()


class Batch(NamedTuple):
    """The next steps of a process, or none at its end, and what its call has done so far.

    Attributes:
        effect: None if the call has certainly had none.
        decision: the proposal on which that effect still depends, if any.
        gathered: the result of ``get_many``: the versions of each key, up to the one it shows.
    """

    steps: list[Step]
    effect: Effect | None = None
    decision: Step | None = None
    gathered: Store = ()


T = TypeVar("T")
Program: TypeAlias = Generator[Batch, Any, T]
Call: TypeAlias = tuple[Any, ...]
"""The name of a program of the :class:`Protocol`, and its arguments."""

NOTHING: Final = Batch([])

DROPPED: Final = ""
"""The result of a proposal whose version is dropped, with its winner. It is false, since only
another process can have made that proposal win."""


def _is_intent(value: Value) -> bool:
    return isinstance(value, Staged | Record)


def _serials(versions: Iterable[tuple[int, Value]]) -> set[str]:
    return {value.serial for _, value in versions if isinstance(value, Staged) and value.record}


class Protocol:
    """The programs of clients and members."""

    def __init__(self, flaw: Flaw | None, *, has_backup: bool) -> None:
        self._flaw = flaw
        self._pause = [PAUSE] * has_backup  # otherwise its reads would only multiply the states

    def get(self, key: str) -> Program[Batch]:
        ((ver, value),) = yield Batch([Step(Do.LATEST, key)])
        if _is_intent(value) and self._flaw is Flaw.A_READ_TAKES_THE_OLD_VALUE_OF_AN_INTENT:
            value = value.old
        elif _is_intent(value):
            ((_, value),) = yield Batch([Step(Do.NEWER, key, ver)])
        return Batch([], Effect(reads=((key, value),)))

    def update(self, key: str, new: str) -> Program[Batch]:
        """An ``update`` or a compare-and-set."""
        do = Do.LATEST if self._flaw is Flaw.AN_UPDATE_DOES_NOT_WAIT else Do.READ
        ((ver, old),) = yield Batch([Step(do, key)])
        old = old.old if _is_intent(old) else old
        return (yield from self.set(key, ver + 1, new, ((key, old),)))

    def set(self, key: str, ver: int, new: str, reads: Values = ()) -> Program[Batch]:
        effect, decision = Effect(reads, ((key, new),)), Step(Do.APPEND, key, ver, new)
        (has_won,) = yield Batch([decision], effect, decision)
        return Batch([], effect, decision) if has_won is None else _ended(effect, has_won)

    def transact(
        self, keys: str, writes: Values, attempts: int, slot: str, fence: str
    ) -> Program[Batch]:
        """``fence`` is the key of a lock, if any. It has the caller while it has its own name."""
        record = slot + PAUSE if len(writes) > 1 else ""
        names = [*keys, *fence, *filter(None, [record]), *self._pause]
        is_taken = self._flaw is Flaw.A_SLOT_IS_TAKEN_ABOVE_AN_OPEN_RECORD
        reads = [Step(Do.LATEST if is_taken and key == record else Do.READ, key) for key in names]
        for _ in range(attempts):
            seen = dict(zip(names, (yield Batch(reads)), strict=True))
            if fence and seen[fence][1] != fence:
                break
            is_first = writes and seen.get(PAUSE) == (0, None)
            announces = is_first and self._flaw is not Flaw.THE_FIRST_TRANSACTION_IS_NOT_ANNOUNCED
            if announces and None in (yield Batch([Step(Do.PROPOSE, PAUSE, 1)])):
                break
            if end := (yield from self._attempt(keys, dict(writes), record, fence, seen)):
                return end
        return NOTHING

    def _attempt(
        self, keys: str, new: dict[str, Any], record: str, fence: str, seen: dict[str, Any]
    ) -> Program[Batch | None]:
        """Take steps 2 to 6. Intents are plain proposals, since they may win below a rival set."""
        at = {key: ver + 1 for key, (ver, _) in seen.items()}
        effect = Effect(tuple((key, seen[key][1]) for key in keys + fence), (*new.items(),))
        links = record, at.get(record, 0), f"{new} at {[at[key] for key in new]}"
        staged = {key: Staged(seen[key][1], new[key], *links) for key in new}
        wins = yield Batch([Step(Do.PROPOSE, key, at[key], staged[key]) for key in new])
        held = [key for key, has_won in zip(new, wins, strict=True) if has_won]
        if len(held) == len(new) and (yield from self._is_unchanged(keys, new, fence, seen)):
            end = (yield from self._commit(effect, record, at)) if new else Batch([], effect)
            if end:
                return end
        yield Batch([Step(Do.PROPOSE, key, at[key] + 1, seen[key][1]) for key in held])
        return None

    def _commit(self, effect: Effect, record: str, at: dict[str, int]) -> Program[Batch | None]:
        """Take steps 4 to 6. Return None if the attempt is to write the old values."""
        finals = [Step(Do.PROPOSE, key, at[key] + 1, new) for key, new in effect.writes]
        links = Record(tuple((key, at[key]) for key, _ in effect.writes))
        decision = Step(Do.PROPOSE, record, at[record], links) if record else finals[0]
        if not record and self._flaw is not Flaw.A_SINGLE_WRITE_WINS_BELOW_A_SET:
            decision = decision._replace(do=Do.APPEND)
        (is_wanted,) = yield Batch([Step(Do.IS_WANTED)])
        if not is_wanted and self._flaw is not Flaw.AN_ATTEMPT_DECIDES_WITHOUT_ITS_CALLER:
            return None
        (has_won,) = yield Batch([decision], effect, decision)
        if has_won is None:
            return Batch([], effect, decision)
        if has_won == DROPPED and self._flaw is not Flaw.A_DROPPED_DECISION_COUNTS_AS_LOST:
            (is_wanted,) = yield Batch([Step(Do.IS_WANTED)], effect, decision)
            return None if is_wanted else NOTHING
        if has_won and record:
            tombstone = [Step(Do.PROPOSE, record, at[record] + 1)]
            if self._flaw is Flaw.THE_RECORD_IS_DELETED_WITH_THE_NEW_VALUES:
                finals += tombstone
            if None not in (yield Batch(finals, effect)):
                yield Batch(tombstone, effect)
        return Batch([], effect) if has_won else None

    def _is_unchanged(
        self, keys: str, new: dict[str, Any], fence: str, seen: dict[str, Any]
    ) -> Program[bool]:
        def has_changed(key: str, ver: int, value: Value) -> bool:
            if key == fence:  # a renewal does not count
                return value != fence
            return _is_intent(value) if key == PAUSE else ver > seen[key][0] + (key in new)

        names = [*keys, *fence, *self._pause * (len(new) > 1)]
        skipped = {
            Flaw.COMPARED_KEYS_ARE_NOT_READ_AGAIN: {*keys} - {*new},
            Flaw.WRITTEN_KEYS_ARE_NOT_READ_AGAIN: new,
            Flaw.THE_PAUSE_IS_NOT_READ_AGAIN: [PAUSE],
            Flaw.THE_FENCE_IS_NOT_READ_AGAIN: [fence],
        }.get(self._flaw, ())
        names = [key for key in names if key not in skipped]
        found = yield Batch([Step(Do.LATEST, key) for key in names])
        return not any(has_changed(key, *each) for key, each in zip(names, found, strict=True))

    def get_many(self, keys: str) -> Program[Batch]:
        """Restates :mod:`paxoskv.client.features.atomic_reads`."""
        has_marks = self._flaw is not Flaw.GET_MANY_TAKES_NO_MARKS
        marks = yield from self._pass(keys)
        base = (yield from self._pass(keys)) if has_marks else {**marks}
        held = [key for key in keys if _is_intent(base[key][-1][1])]
        past = yield Batch([Step(Do.UP_TO_NEWER, key, base[key][-1][0]) for key in held])
        base |= zip(held, past, strict=True)
        shown = _serials(each for key in keys for each in self._since(marks[key], base[key]))
        if shown and self._flaw is not Flaw.GET_MANY_TAKES_NO_THIRD_PASS:
            third = yield from self._pass(keys)
            ahead = {key: self._since(base[key], third[key]) for key in keys}
            while behind := [key for key in keys if _serials(ahead[key]) & shown]:
                if not (yield from self._move(behind[0], base, ahead[behind[0]], shown)):
                    return NOTHING  # it begins again
        return Batch([], gathered=(*base.items(),))

    def _pass(self, keys: str) -> Program[dict[str, Versions]]:
        found = yield Batch([Step(Do.UP_TO_LATEST, key) for key in keys])
        return dict(zip(keys, found, strict=True))

    def _since(self, old: Versions, new: Versions) -> list[tuple[int, Value]]:
        """Return the versions after those of an earlier pass, and its own if that is an intent."""
        ver, value = old[-1]
        is_ignored = self._flaw is Flaw.GET_MANY_IGNORES_AN_INTENT_OF_ITS_FIRST_PASS
        return [each for each in new if each[0] > ver - (_is_intent(value) and not is_ignored)]

    def _move(
        self, key: str, base: dict[str, Versions], ahead: list[tuple[int, Any]], shown: set[str]
    ) -> Program[bool]:
        """Move a key past its last intent that is shown elsewhere, unless that has aborted."""
        at = max(at for at, each in enumerate(ahead) if _serials([each]) & shown)
        ver, intent = ahead[at]
        versions = (*base[key], *ahead)
        if at == len(ahead) - 1:
            (versions,) = yield Batch([Step(Do.UP_TO_NEWER, key, ver)])
        if (ver + 1, intent.old) in versions:
            del ahead[at]
            return True
        if (ver + 1, intent.new) not in versions:  # a set has taken that version, or skipped it
            return False
        base[key] = tuple(each for each in versions if each[0] <= ver + 1)
        if self._flaw is not Flaw.GET_MANY_IGNORES_THE_TRANSACTIONS_THAT_A_KEY_MOVES_PAST:
            shown |= _serials(ahead[:at])
        del ahead[: at + 2]
        return True

    def settle(self, effect: Effect | None, decision: Step | None) -> Program[Batch]:
        """What the caller of a transaction does once it has given up, or got an error."""
        if decision is None:
            return Batch([], effect)
        ((ver, _),) = yield Batch([Step(Do.LATEST, decision.key)], effect, decision)
        is_late = ver >= decision.ver or self._flaw is Flaw.SETTLE_ONLY_LOOKS
        step = decision._replace(do=Do.INQUIRE if is_late else Do.PROPOSE)
        (has_won,) = yield Batch([step], effect, decision)
        is_unknown = has_won in {None, DROPPED}
        return Batch([], effect, decision) if is_unknown else _ended(effect, has_won)

    def back_up(self, keys: str) -> Program[Batch]:
        """A backup by a scan. Only beside transactions of several keys is that a snapshot."""
        scan, look = Batch([Step(Do.READ, key) for key in keys]), Batch([Step(Do.READ, PAUSE)])
        ((ver, _),) = yield look
        if ver == 0:
            found = yield scan
            ((ver, _),) = yield look
        if ver > 0:
            if not (yield Batch([Step(Do.PROPOSE, PAUSE, ver + 1, Record())]))[0]:
                return NOTHING
            found = yield scan
            (has_lasted,) = yield Batch([Step(Do.PROPOSE, PAUSE, ver + 2)])
            if not has_lasted and self._flaw is not Flaw.A_BACKUP_OUTLASTS_ITS_PAUSE:
                return NOTHING
        return Batch([], Effect(tuple(zip(keys, (value for _, value in found), strict=True))))

    def resolve(self, key: str, ver: int, intent: Staged | Record) -> Program[Batch]:
        """What a member does with an expired intent."""
        value = intent.old if isinstance(intent, Staged) else None
        if isinstance(intent, Record):
            found = yield Batch([Step(Do.LATEST, other) for other, _ in intent.links])
            is_needed = any(a == b for (a, _), (_, b) in zip(found, intent.links, strict=True))
            if is_needed and self._flaw is not Flaw.A_MEMBER_DELETES_A_RECORD_TOO_SOON:
                return NOTHING
        elif intent.record and self._flaw is not Flaw.A_MEMBER_IGNORES_THE_RECORD:
            ((at, record),) = yield Batch([Step(Do.LATEST, intent.record)])
            is_unused = (at + 1, record) == (intent.record_ver, None)
            if is_unused and self._flaw is not Flaw.A_MEMBER_ABORTS_WITHOUT_A_TOMBSTONE:
                yield Batch([Step(Do.PROPOSE, intent.record, intent.record_ver)])
                ((at, record),) = yield Batch([Step(Do.LATEST, intent.record)])
            is_listed = record and at == intent.record_ver and (key, ver) in record.links
            if is_listed or (record and self._flaw is Flaw.ANY_RECORD_COUNTS):
                value = intent.new
        if self._flaw is not Flaw.A_MEMBER_DOES_NOT_READ_THE_KEY_AGAIN:
            ((at, _),) = yield Batch([Step(Do.LATEST, key)])
            if at > ver:
                return NOTHING
        yield Batch([Step(Do.PROPOSE, key, ver + 1, value)])
        return NOTHING


def _ended(effect: Effect | None, has_won: bool) -> Batch:
    return Batch([], effect) if has_won else NOTHING


class Scene(NamedTuple):
    """Some calls on the keys "a", "b" and so on, each of which first holds its own name.

    Attributes:
        members: how many members may resolve intents at a time.
        losses: how many answers may be lost.
        quits: how many callers of transactions may give up.
        purges: how many tombstones may be purged.
        keep: how many versions of a key are kept.
        in_turn: how many of the first calls run one after the other, to save states.
    """

    keys: str
    calls: list[Call]
    members: int = 1
    losses: int = 0
    quits: int = 0
    purges: int = 0
    keep: int = 1
    in_turn: int = 0


class Process(NamedTuple):
    """A program, the results of its batches, and those of the steps that the next one has taken."""

    call: Call
    results: tuple[tuple[Any, ...], ...] = ()
    taken: frozenset[tuple[int, Any]] = frozenset()


class Client(NamedTuple):
    """One call.

    Attributes:
        after: the clients that had their results before it began; None: it has not begun.
        caller: what its caller does, once that has given up.
    """

    work: Process
    after: frozenset[int] | None = None
    caller: Process | None = None


class State(NamedTuple):
    """Everything, and how many further faults the scene allows."""

    store: Store
    clients: tuple[Client, ...]
    members: frozenset[Process]
    losses: int
    quits: int
    purges: int


Result: TypeAlias = tuple[int, Effect, bool, frozenset[int]]
"""A client, its effect, whether that is certain, and the clients that it must follow."""


class System:
    """The states of a scene, and what must hold in each."""

    def __init__(self, scene: Scene, flaw: Flaw | None) -> None:
        self._scene = scene
        has_backup = any(call[0] == "back_up" for call in scene.calls)
        self._protocol = Protocol(flaw, has_backup=has_backup)
        self._start = tuple((key, key) for key in scene.keys)
        self._replay, self._cleared = cache(self._replay), cache(self._cleared)
        self._explains = cache(self._explains)
        records = {call[4] + PAUSE for call in scene.calls if _written(call)[1:]}
        reserved = [(key, None) for key in [*sorted(records), *[PAUSE] * has_backup]]
        store = tuple((key, ((0, value),)) for key, value in [*self._start, *reserved])
        clients = tuple(Client(Process(call)) for call in scene.calls)
        self.initial = State(store, clients, frozenset(), scene.losses, scene.quits, scene.purges)

    def _replay(self, call: Call, results: tuple[tuple[Any, ...], ...]) -> Batch:
        """Return the next batch of a process. A generator cannot be copied, so it begins anew."""
        program, left = getattr(self._protocol, call[0])(*call[1:]), [*results]
        try:
            batch = next(program)
            while left or not batch.steps:
                batch = program.send(left.pop(0) if batch.steps else ())
        except StopIteration as end:
            return end.value
        return batch

    def _batch(self, process: Process) -> Batch:
        return self._replay(process.call, process.results)

    def _perform(self, store: Store, step: Step) -> list[tuple[Store, Any]]:
        """Return the stores and results that a step may have. There are none while it waits."""
        kept = dict(store)[step.key]
        if step.do in {Do.LATEST, Do.READ}:
            return [] if step.do is Do.READ and _is_intent(kept[-1][1]) else [(store, kept[-1])]
        if step.do is Do.NEWER:
            return [(store, it) for it in kept if it[0] > step.ver and not _is_intent(it[1])]
        if step.do is Do.UP_TO_LATEST:
            return [(store, kept)]
        if step.do is Do.UP_TO_NEWER:
            newer = self._perform(store, step._replace(do=Do.NEWER))
            return [(store, kept[: kept.index(each) + 1]) for _, each in newer]
        if step.ver < kept[0][0]:
            return [(store, DROPPED)]
        if step.ver in dict(kept):  # all values are unique, except for tombstones
            return [(store, step.value is not None and (step.ver, step.value) in kept)]
        if step.do is Do.INQUIRE or (step.do is Do.APPEND and step.ver < kept[-1][0]):
            return [(store, False)]
        kept = (*sorted([*kept, (step.ver, step.value)])[-self._scene.keep :],)
        return [((*(dict(store) | {step.key: kept}).items(),), True)]

    def _moves(
        self, process: Process, store: Store, *, may_lose: bool = False, is_wanted: bool = True
    ) -> Iterator[tuple[Process, Store, Step, Any]]:
        """Yield the process and the store after each possible step, with that and its result."""
        steps, taken = self._batch(process).steps, dict(process.taken)
        for index, step in enumerate(steps):
            if index in taken:
                continue
            is_local = step.do is Do.IS_WANTED
            outcomes = [(store, is_wanted)] if is_local else self._perform(store, step)
            if may_lose and step.do in {Do.PROPOSE, Do.APPEND}:
                outcomes += [(outcomes[0][0], None), (store, None)]
            for after, result in outcomes:
                now = taken | {index: result}
                if len(now) < len(steps):
                    moved = process._replace(taken=frozenset(now.items()))
                else:
                    results = tuple(now[each] for each in range(len(steps)))
                    moved = Process(process.call, (*process.results, results))
                yield moved, after, step, result

    def successors(self, state: State) -> Iterator[tuple[State, tuple[object, ...]]]:
        """Yield each next state, and what has happened."""
        ends = [self._batch(each.caller or each.work) for each in state.clients]
        ended = frozenset(n for n, end in enumerate(ends) if not (end.steps or end.decision))
        for n, client in enumerate(state.clients):
            if 0 < n < self._scene.in_turn and n - 1 not in ended:
                continue
            begun = client._replace(after=ended) if client.after is None else client
            for after, moved, what in self._client_moves(state, begun):
                clients = (*state.clients[:n], moved, *state.clients[n + 1 :])
                yield after._replace(clients=clients), (f"client {n}", *what)
        for member in sorted(state.members, key=repr):
            for moved, store, *what in self._moves(member, state.store):
                members = state.members - {member} | (
                    {moved} if self._batch(moved).steps else {*()}
                )
                yield state._replace(store=store, members=members), ("a member", *what)
        for key, kept in state.store:
            for ver, value in kept:  # a member that lags may take any of them for the latest
                if _is_intent(value) and len(state.members) < self._scene.members:
                    members = state.members | {Process(("resolve", key, ver, value))}
                    yield state._replace(members=members), ("it expires", key, ver)
            ver, value = kept[-1]
            if value is None and state.purges:
                store = (*(dict(state.store) | {key: ((ver + 2, None),)}).items(),)
                yield state._replace(store=store, purges=state.purges - 1), ("a purge", key)

    def _client_moves(
        self, state: State, client: Client
    ) -> Iterator[tuple[State, Client, tuple[object, ...]]]:
        work, _, caller = client
        options = {"may_lose": state.losses > 0, "is_wanted": caller is None}
        for role, process in ("work", work), ("caller", caller):
            moves = self._moves(process, state.store, **options) if process else ()
            for moved, store, step, result in moves:
                losses = state.losses - (result is None)
                after = state._replace(store=store, losses=losses)
                yield after, client._replace(**{role: moved}), (role, step, result)
        batch = self._batch(work)
        is_open = work.results and (batch.steps or batch.decision)
        if state.quits and is_open and not caller and _written(work.call):
            caller = Process(("settle", batch.effect, batch.decision))
            yield state._replace(quits=state.quits - 1), client._replace(caller=caller), ("quits",)

    def _cleared(self, store: Store) -> Values:
        """Return the latest values after the members have gone through all keys twice."""
        for key, _ in 2 * store:
            ver, value = dict(store)[key][-1]
            member = Process(("resolve", key, ver, value))
            while _is_intent(value) and self._batch(member).steps:
                member, store, *_ = next(self._moves(member, store))
        return tuple((key, kept[-1][1]) for key, kept in store)

    def violation(self, state: State) -> str | None:
        """Return what would be wrong if all clients died now."""
        final = self._cleared(state.store)
        if any(_is_intent(value) for _, value in final):
            return STUCK
        for writes in map(_written, self._scene.calls):
            is_missing = any((key, key) in final for key, _ in writes)
            if is_missing and any(each in final for each in writes):
                return HALF
        results = set[Result]()
        for n, client in enumerate(state.clients):
            batch = self._batch(client.caller or client.work)
            if self._is_torn(batch.gathered):
                return TORN
            effects = [Effect(reads=((key, versions[-1][1]),)) for key, versions in batch.gathered]
            for effect in filter(None, [batch.effect, *effects]):
                if client.after is not None:
                    results.add((n, effect, batch.decision is None, client.after))
        is_explained = self._explains(self._start, frozenset(results), final[: len(self._start)])
        return None if is_explained else NO_ORDER

    def _is_torn(self, gathered: Store) -> bool:
        shown = {key: [value for _, value in versions] for key, versions in gathered}
        return bool(shown) and any(
            len({value in shown[key] for key, value in writes if key in shown}) > 1
            for writes in map(_written, self._scene.calls)
        )

    def _explains(self, values: Values, results: frozenset[Result], final: Values) -> bool:
        """Return whether some order of the results leads from these values to the final ones."""
        if values == final and not any(is_certain for _, _, is_certain, _ in results):
            return True
        waiting = {n for n, *_ in results}
        for result in results:
            _, effect, _, after = result
            if not after & waiting and {*effect.reads} <= {*values}:
                written = (*dict(values + effect.writes).items(),)
                if self._explains(written, results - {result}, final):
                    return True
        return False


def _written(call: Call) -> Values:
    return call[2] if call[0] == "transact" else ()


def explore_transactions(scene: Scene, flaw: Flaw | None = None) -> tuple[int, str | None]:
    """Return how many states were seen, and the first violation with its shortest story, if any."""
    system = System(scene, flaw)
    came_from: dict[State, tuple[State, tuple[object, ...]] | None] = {system.initial: None}
    waiting = deque([system.initial])
    while waiting:
        state = waiting.popleft()
        if violation := system.violation(state):
            story = []
            while earlier := came_from[state]:
                state, what = earlier
                story.append(": ".join(map(str, what)))
            return len(came_from), "\n".join([violation, *reversed(story)])
        for after, what in system.successors(state):
            if after not in came_from:
                came_from[after] = state, what
                waiting.append(after)
    return len(came_from), None


def transaction(
    name: str,
    keys: str,
    written: str,
    attempts: int = 1,
    deleted: str = "",
    *,
    slot: str = "",
    fence: str = "",
) -> Call:
    """Return a call that reads some keys, and writes or deletes some of them.

    Without a ``slot``, its record has one of its own name.
    """
    writes = tuple((key, None if key in deleted else name + key) for key in written)
    return "transact", keys, writes, attempts, slot or name, fence


_BOTH, _ONE = transaction("T", "ab", "ab"), transaction("T", "a", "a")
_GET_A, _GET_B, _GAP = ("get", "a"), ("get", "b"), ("set", "a", 5, "S")
_SKEW = [transaction("T", "ab", "a"), transaction("U", "ab", "b")]
_RENEWAL, _NEXT_HOLDER = ("set", "l", 1, "l"), ("set", "l", 2, "N")
_MANY, _ALL = ("get_many", "ab"), 9  # so many versions are all

TRANSACTIONS: Final = {
    "two members": Scene("ab", [_BOTH], members=2, losses=1),
    "a caller that gives up": Scene("ab", [_BOTH], losses=1, quits=1),
    "two readers": Scene("ab", [_BOTH, _GET_A, _GET_B]),
    "an update": Scene("ab", [_BOTH, ("update", "a", "P")]),
    "write skew": Scene("ab", _SKEW),
    "a single key": Scene("a", [_ONE, _GAP, _GET_A], losses=1, quits=1, keep=3),
    "a set with a gap": Scene("ab", [_BOTH, _GAP, _GET_B]),
    "a set above the intent": Scene("ab", [_BOTH, ("set", "a", 2, "S"), _GET_B]),
    "a snapshot": Scene("ab", [_BOTH, transaction("R", "ab", "")]),
    "a backup": Scene("ab", [_BOTH, ("back_up", "ab")]),
    "a fence": Scene("al", [transaction("T", "a", "a", fence="l"), _RENEWAL, _NEXT_HOLDER, _GET_A]),
    "get_many": Scene("ab", [_BOTH, _MANY, ("set", "a", 1, "S")], members=0, keep=_ALL),
}
"""The scenes that take about a second at most."""

LARGE_TRANSACTIONS: Final = {
    "the same keys": Scene("ab", [_BOTH, transaction("U", "ab", "ab", slot="T")]),
    "one slot for two": Scene("abcd", [_BOTH, transaction("U", "cd", "cd", slot="T")]),
    "a chain": Scene("abc", [_BOTH, transaction("U", "bc", "bc")]),
    "write skew with a record": Scene(
        "abc", [transaction("T", "abc", "ab"), transaction("U", "bc", "c")]
    ),
    "a purge and a retry": Scene(
        "ab", [transaction("T", "ab", "ab", 2, deleted="a"), ("update", "a", "P")], purges=1
    ),
    "a reader and a caller that gives up": Scene("ab", [_BOTH, _GET_B], losses=1, quits=1),
    "a member that lags": Scene("ab", [_BOTH, _GAP, _GET_A], losses=1, keep=3),
    "a dropped record": Scene("ab", [_BOTH, _GAP, _GET_A], quits=1, purges=1, keep=2),
    "a fence and a record": Scene(
        "abl", [transaction("T", "ab", "ab", fence="l"), _NEXT_HOLDER, _GET_A]
    ),
    "get_many and a member": Scene("ab", [_BOTH, _MANY], keep=_ALL),
    "get_many and a chain": Scene(
        "abc",
        [_BOTH, transaction("U", "bc", "bc"), ("get_many", "abc")],
        members=0,
        keep=_ALL,
        in_turn=2,
    ),
}
