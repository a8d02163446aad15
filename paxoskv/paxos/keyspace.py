"""An acceptor's state for all keys and versions: rules R8 and R9.

:class:`Key` holds the state of one key: a register for each version, the top and the floor.
:class:`Acceptor` dispatches requests to keys. The Paxos rule itself is :func:`.acceptor.answer`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, Protocol, TypeAlias, assert_never

from ..errors import ProtocolError
from ..limits import DEFAULT_KEEP, MAX_MISSED_KEYS, MAX_PAGE_BYTES, MAX_PAGE_KEYS
from .acceptor import BLANK, Register, answer
from .eras import ballots_of, is_change, zero_of
from .messages import (
    FAST,
    MEMBERS,
    NO_TOP,
    Accept,
    Ballot,
    Changes,
    Commit,
    Compacted,
    Copy,
    Drop,
    Fetch,
    Fetched,
    Find,
    Follow,
    Forget,
    Found,
    Instance,
    Inventory,
    Knowledge,
    LatestChosen,
    LogPage,
    Noted,
    Observation,
    Page,
    Pass,
    Prepare,
    Proposal,
    ProposalId,
    Read,
    ReadLog,
    Reclaim,
    Reclaimed,
    Reply,
    Request,
    Scan,
    State,
    Status,
    Survey,
    Trace,
    Traced,
    Turn,
    Vote,
    Watch,
)

MAX_SKIPPED_KEYS: Final = 2048
"""The most dead keys that an acceptor steps over for one page of a live scan."""


FlatVote: TypeAlias = tuple[bytes, int, bytes | None, bool, int]
"""A vote at ballot 0 as a flat tuple: proposer, serial, value, whether it was for an append, and
the number of that ballot.

If the version is known to be chosen, it stands for the chosen proposal. The garbage collector does
not track such tuples, and an acceptor keeps very many."""


class Registers(dict[int, Register | FlatVote]):
    """The registers of a key, by version. A version that has none is :data:`BLANK`.

    A subclass may have more registers elsewhere. It reads them when they are asked for.
    """

    __slots__ = ()

    def __missing__(self, ver: int) -> Register | FlatVote:
        """Return the register of a version that is not in memory."""
        return BLANK

    def below(self, ver: int) -> Iterator[int]:
        """Yield the versions below ``ver`` that have a register, the highest first."""
        yield from sorted([each for each in self if each < ver], reverse=True)


class Key:
    """What an acceptor remembers of a key. It is changed in place.

    Methods that take ``zero`` overlook the votes that are void: see :func:`.zero_of`.

    Attributes:
        top: the highest version that it voted for or knows to be chosen, or ``NO_TOP``.
        reach: the highest version that has a register, or ``NO_TOP``. It may be above the top,
            for the acceptor may have promised something there.
        floor: versions below it were dropped (rule R9).
        chosen: the versions that it knows to be chosen and still keeps, in ascending order. Mostly
            they have no gaps, and are a ``range``: that is small and quick however many there are.
        registers: what it remembers of each version from the floor on.
    """

    __slots__ = ("chosen", "floor", "reach", "registers", "top")

    def __init__(self, registers: Registers | None = None) -> None:
        self.top = self.reach = NO_TOP
        self.floor = 0
        self.chosen: Sequence[int] = ()
        self.registers = Registers() if registers is None else registers

    @property
    def latest(self) -> int:
        """The latest version that it knows to be chosen, or ``NO_TOP``."""
        return self.chosen[-1] if self.chosen else NO_TOP

    def top_from(self, zero: int) -> int:
        """Return the top, without the votes that are void."""
        top = self.top
        if not zero or top == self.latest or self.register(top, zero).observation:
            return top
        return self._highest(top, zero)

    def _highest(self, below: int, zero: int) -> int:
        """Return the highest version below ``below`` that has something to show, or ``NO_TOP``."""
        versions = (each for each in self.registers.below(below) if each >= self.floor)
        return next((each for each in versions if self.register(each, zero).observation), NO_TOP)

    def register(self, ver: int, zero: int = 0) -> Register:
        """Return what is remembered of a version."""
        if zero:
            return self.register(ver).seen_from(zero)
        kept = self.registers[ver] if ver <= self.reach else BLANK
        if isinstance(kept, Register):
            if kept.chosen is None and kept.voted is not None and ver in self.chosen:
                return Register(chosen=kept.voted.proposal)
            return kept
        proposer, serial, value, append, n = kept
        proposal = Proposal(ProposalId(proposer, serial), value)
        if ver in self.chosen:
            return Register(chosen=proposal)
        return Register(FAST, Vote(FAST, proposal, append)).numbered(n)

    def vote(self, ver: int, first: FlatVote) -> bool:
        """Cast the usual vote: for the first proposal at ballot 0 for a version above all others.

        Returns:
            Whether it was cast. If so, :meth:`answer` would have done and said the same.
        """
        if ver <= self.reach:
            return False
        self.registers[ver] = first
        self.top = self.reach = ver
        return True

    def answer(self, request: Read | Prepare | Accept, zero: int = 0) -> Reply:
        """Answer a request about a version (rules R2, R3 and R9)."""
        ver = request.instance.ver
        if ver < self.floor:
            return self._compacted(zero)
        before = self.register(ver, zero)
        after, reply = answer(before, self.top_from(zero), request)
        if after != before:
            assert after.promised >= before.promised, "a promise is never taken back"
            self.registers[ver] = after.numbered(zero)
            self.reach = max(self.reach, ver)
            if after.voted is not None:
                self.top = max(self.top, ver)
        return reply

    def commit(self, ver: int, id_: ProposalId, proposal: Proposal | None, keep: int) -> bool:
        """Learn that a proposal is chosen (rule R8).

        Args:
            ver: the version.
            id_: the id of the proposal.
            proposal: the proposal itself, or None if only its id was told.
            keep: how many of the newest chosen versions to keep.

        Returns:
            Whether it is known now. It is not if only the id was told, and the acceptor has not
            voted for that proposal.

        Raises:
            ProtocolError: another proposal is known to be chosen.
        """
        if ver < self.floor:
            return True
        _, voted, chosen = self.register(ver)
        if chosen is not None:
            if chosen.id != id_:
                raise ProtocolError(f"another proposal is known to be chosen for version {ver}")
            return True
        if proposal is None:
            if voted is None or voted.proposal.id != id_:
                return False
            proposal = voted.proposal
        self.learn(ver, (*id_, proposal.value, False, 0), keep)
        return True

    def learn(self, ver: int, proposal: FlatVote, keep: int) -> None:
        """Remember a proposal that is chosen, and drop the versions that are too old (R9).

        Args:
            ver: the version. It is not below the floor, and not known to be chosen yet.
            proposal: the proposal.
            keep: how many of the newest chosen versions to keep.
        """
        self.registers[ver] = proposal
        if ver > self.top:
            self.top = ver
            self.reach = max(self.reach, ver)
        chosen = self.chosen
        if chosen and ver == chosen[-1] + 1 == chosen[0] + len(chosen):
            chosen = range(chosen[0], ver + 1)
        else:
            chosen = tuple(sorted((*chosen, ver)))
        if len(chosen) > keep:
            chosen = chosen[-keep:]
            self._drop(chosen[0])
        self.chosen = chosen

    def drop_below(self, ver: int) -> None:
        """Make a version the floor, as another acceptor has, if it is known to be chosen (R9)."""
        if ver in self.chosen:
            self.chosen = self.chosen[self.chosen.index(ver) :]
            self._drop(ver)

    def _drop(self, floor: int) -> None:
        """Raise the floor, and forget the registers below it."""
        assert floor >= self.floor, "the floor never sinks"
        registers = self.registers
        if floor - self.floor <= len(registers):  # mostly it rises by one
            for ver in range(self.floor, floor):
                registers.pop(ver, None)
        else:
            for ver in [each for each in registers if each < floor]:
                del registers[ver]
        self.floor = floor

    def find(self, below: int, zero: int = 0) -> Found | Compacted:
        """Find the highest version below ``below`` with a vote, or known to be chosen."""
        ver = top = self.top_from(zero)  # above it are only promises, perhaps many: no search there
        if below <= ver:
            if below <= self.floor:
                return self._compacted(zero)
            ver = self._highest(below, zero)
        return Found(ver, None if ver == NO_TOP else self.register(ver, zero).observation, top)

    def inventory(self, start: int, zero: int) -> Iterator[tuple[int, Knowledge | None]]:
        """Yield the versions from ``start`` on that have a register, each with what is in it."""
        versions = chosen = {*self.chosen}
        if len(chosen) <= self.top - self.floor:  # there may be others between them
            versions = {*self.registers.below(self.top + 1)}
        for ver in sorted(versions):
            if ver < start or ver < self.floor:
                continue
            if ver in chosen:
                yield ver, Knowledge.FLOOR if 0 < ver == self.floor else Knowledge.CHOSEN
            else:
                yield ver, Knowledge.VOTE if self.register(ver, zero).voted else None

    def copy(self, ver: int) -> Copy | None:
        """Return what is known to be chosen for a version; if it was dropped, for the floor."""
        ver = max(ver, self.floor)
        chosen = self.register(ver).chosen
        return None if chosen is None else Copy(ver, chosen, 0 < ver == self.floor)

    def latest_chosen(self) -> LatestChosen:
        """Return the latest version that is known to be chosen, and what is chosen there."""
        latest = self.latest
        return LatestChosen(latest, None if latest == NO_TOP else self.register(latest).chosen)

    def _compacted(self, zero: int) -> Compacted:
        latest, proposal = self.latest_chosen()
        assert proposal is not None, "what is dropped is older than something known"
        return Compacted(latest, proposal, self.top_from(zero))


class Keys(Protocol):
    """The keys of an acceptor. ``paxoskv.storage.keys`` has them, in memory and on disk."""

    def get(self, name: str) -> Key:
        """Return what is remembered of a key. A key that nobody wrote is a blank one."""
        ...

    def mark_changed(self, name: str, key: Key) -> None:
        """Take note that a key has changed."""
        ...

    def after(self, prefix: str, after: str) -> Iterator[tuple[str, Key]]:
        """Iterate, in order, over the keys that begin with ``prefix`` and sort after ``after``."""
        ...

    def live(self, prefix: str, after: str) -> Iterator[tuple[str, Key | None]]:
        """Iterate as :meth:`after` does, but dead keys may be left out, or come as None.

        A key is dead if its top is a tombstone that is known to be chosen, or ``NO_TOP``.
        """
        ...

    def statistics(self) -> tuple[int, int]:
        """Return how many keys have more than promises, and how many bytes are on disk."""
        ...


class Acceptor:
    """One acceptor: answers requests, and keeps what it promised.

    Args:
        keys: what it remembers.
        keep: how many of the newest chosen versions of a key it keeps (rule R9).
        release: the release of paxoskv that it reports in reply to a :class:`~.messages.Status`.

    Attributes:
        keys, keep: the arguments.
        epoch: the number of its epoch. It must be given requests of that epoch alone (R13).
        missed: keys of commits that the acceptor could not use, because it had not voted for
            the proposal; the oldest first. Catching up looks them up and removes them.
        missed_unknown: whether it also missed commits of keys that it does not know: there were
            more than ``MAX_MISSED_KEYS``, or they were told in short.
    """

    __slots__ = ("_release", "epoch", "keep", "keys", "missed", "missed_unknown")

    def __init__(self, keys: Keys, keep: int = DEFAULT_KEEP, release: str = "") -> None:
        assert keep >= 1, "the latest version is always kept"
        self.keys = keys
        self.keep = keep
        self.epoch = 0
        self._release = release
        self.missed: dict[str, None] = {}
        self.missed_unknown = False

    def handle(self, request: Request) -> Reply:
        """Answer a request.

        Raises:
            ProtocolError: two proposals are said to be chosen for a version, or a ballot is not
                one of this epoch.
        """
        zero = zero_of(self.epoch)
        match request:
            case Accept() | Prepare():
                self._check(request.ballot)
                name = request.instance.key
                key = self.keys.get(name)
                reply = key.answer(request, zero)
                self.keys.mark_changed(name, key)
                return reply
            case Read(instance):
                return self.keys.get(instance.key).answer(request, zero)
            case Find(name, below):
                return self.keys.get(name).find(below, zero)
            case Commit((name, ver), id_, proposal):
                key = self.keys.get(name)
                if not key.commit(ver, id_, proposal, self.keep):
                    self.miss(name)
                self.keys.mark_changed(name, key)
                return Noted()
            case Scan():
                return self._scan(request, zero)
            case Turn(name):
                return self.keys.get(name).latest_chosen()
            case Watch(name, known):
                told = self.keys.get(name).latest_chosen()
                return told if told.ver > known else LatestChosen(NO_TOP, None)
            case Follow():
                return Changes(b"", 0, None)  # whoever keeps a feed answers otherwise
            case Pass() | Forget():
                return Noted()  # whoever keeps the lines, and the watches, has done it
            case Status():
                count, size = self.keys.statistics()
                return State(self._release, count - (self.keys.get(MEMBERS).top != NO_TOP), size)
            case Survey(start, some):
                return self._survey(start, some, zero)
            case Fetch(instances):
                return self._fetch(instances)
            case Drop((name, ver)):
                key = self.keys.get(name)
                key.drop_below(ver)
                self.keys.mark_changed(name, key)
                return Noted()
            case Reclaim():
                return Reclaimed(done=True)  # whoever has a disk answers otherwise
            case Trace():
                return Traced(b"", 0, None)  # whoever keeps a trail answers otherwise
            case ReadLog(cursor):
                return LogPage(b"", cursor, 0, None, is_saved=False)  # the same for a log
            case _:
                assert_never(request)

    def _check(self, ballot: Ballot) -> None:
        """Raise :class:`ProtocolError` unless a ballot may be used in this epoch."""
        if is_change(self.epoch) if ballot == FAST else ballot.n not in ballots_of(self.epoch):
            raise ProtocolError(f"there is no ballot {ballot.n} in epoch {self.epoch}")

    def miss(self, name: str) -> None:
        """Take note of a key for which something was chosen that is not known here."""
        if len(self.missed) < MAX_MISSED_KEYS:
            self.missed[name] = None
        else:
            self.missed_unknown = True

    def _scan(self, scan: Scan, zero: int) -> Page:
        """Return one page of keys: as many as its limits allow."""
        items: list[tuple[str, int, Observation]] = []
        prefix, after, live = scan
        looked = skipped = size = 0
        for name, key in self.keys.live(prefix, after) if live else self.keys.after(prefix, after):
            if looked == MAX_PAGE_KEYS or skipped == MAX_SKIPPED_KEYS or size >= MAX_PAGE_BYTES:
                return Page(tuple(items), after)
            after = name
            if key is None:
                skipped += 1
                continue
            looked += 1
            top = key.top_from(zero)
            if top == NO_TOP:
                continue  # it has only promises
            observation = key.register(top, zero).observation
            assert observation is not None, "the top has a vote, or is known as chosen"
            items.append((name, top, observation))
            proposal = observation if isinstance(observation, Proposal) else observation.proposal
            size += len(proposal.value or b"") + 4 * len(name)
        return Page(tuple(items), None)

    def _survey(self, start: Instance, some: tuple[Instance, ...], zero: int) -> Inventory:
        """Return one page of instances, of these keys or else of all."""
        firsts = dict(max(each, start) for each in some or [start] if each.key >= start.key)
        keys = chain(
            ((name, self.keys.get(name)) for name in firsts),
            () if some else self.keys.after("", start.key),
        )
        items: list[tuple[str, int, Knowledge]] = []
        looked = 0
        for name, key in keys:
            first = firsts.get(name, 0)
            for ver, has in [(first, None)] if key.top == NO_TOP else key.inventory(first, zero):
                if looked == MAX_PAGE_KEYS:
                    return Inventory(tuple(items), Instance(name, ver))
                looked += 1
                if has is not None:
                    items.append((name, ver, has))
        return Inventory(tuple(items), None)

    def _fetch(self, instances: tuple[Instance, ...]) -> Fetched:
        """Return what is chosen for the first instances: as many as a page may hold."""
        items: list[Copy | None] = []
        size = 0
        for name, ver in instances:
            copy = self.keys.get(name).copy(ver)
            items.append(copy)
            size += 0 if copy is None else len(copy.proposal.value or b"")
            if size >= MAX_PAGE_BYTES:
                break
        return Fetched(tuple(items))
