"""The keys of an acceptor: what changed or was used lately is in memory, and all else on disk.

A key in memory is one object, which is changed in place. The journal has the changes; the rows on
disk follow later. When the files of the journal turn, all keys that have changed by then are
*saved*: a few at a time, between requests. A key that changes often is saved once a turn.

A key is *dead* if its top is a tombstone that is known to be chosen, or if it has only promises.
Dead keys are kept apart from the others, in memory and on disk, so that a scan need not step over
them. They are never forgotten: versions and fencing tokens must go on from where they were.

An acceptor without a disk has no rows. All its keys have changed and are never saved, so they stay.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from itertools import islice
from operator import itemgetter
from sys import getsizeof
from typing import TYPE_CHECKING, Final, NamedTuple

import cbor2
from sortedcontainers import SortedDict

from ..limits import CHECKPOINT_STEP_VERSIONS, MAX_HOT_BYTES
from ..paxos.keyspace import Key
from ..paxos.messages import NO_TOP
from ._changed import ChangedKeys
from ._stored import (
    StoredRegisters,
    damaged,
    dump_key,
    has_value,
    is_counted,
    is_dead,
    load_key,
    size_of_versions,
    stored_top,
)
from .changelog import ChangeLog
from .records import (
    DEAD,
    EXPIRING,
    SUMMARY,
    expiring_name,
    load_summary,
    summary_name,
)

if TYPE_CHECKING:  # an acceptor in memory works without RocksDB
    from ._rocks import Rows

COUNT: Final = b"keys"
"""The name of the row that says how many keys on disk have more than promises."""

JOURNAL: Final = b"journal"
"""The name of the row with the number of the last record of the journal that the rows contain."""

MEMBERSHIP: Final = b"members"
"""The name of the row with the epoch. The first members of a cluster have none in epoch 0."""

MIGRATED: Final = b"migrated"
"""The name of the row with the key up to which :meth:`Keys.migrate` has come; empty: it is done."""

_KEY_BYTES: Final = 512  # what a key takes in memory besides its name and its values, roughly
_FORGOTTEN: Final = 512  # so many keys are forgotten at a time: all at once would take too long
_BEYOND: Final = b"\xff"  # sorts above every byte of UTF-8


class _Row(NamedTuple):
    """The summary of a key as it is on disk, and whether it is among those of the dead keys."""

    data: bytes
    dead: bool


class Keys:
    """The keys of one acceptor.

    Args:
        rows: where they are on disk; None: they stay in memory.

    Attributes:
        hot: keys that were used lately. Whoever answers requests may look here first.
        changed: the keys with changes since the files of the journal turned last.
        expiring: the keys of which it is new since then that their latest value expires (True), or
            that it no longer does (False).
        obsolete: about how many rows of live keys have become obsolete since then, because these
            keys are dead. Scans step over them until after the next checkpoint.
        recorded: the number of the last record of the journal that the rows contained at first.
        membership: the row with the epoch, or None. It is saved with any keys, so that none of
            them is ever found with a vote of a later epoch.
        log: the change log; None: there are no rows.
        checkpoints: how many checkpoints have begun since the rows were opened.

    Raises:
        StoreDamaged: what is on disk is not what was written there.
        StoreError: the disk cannot be read. So may all methods.
    """

    def __init__(self, rows: Rows | None = None) -> None:
        self.hot: dict[str, Key] = {}
        self.changed = ChangedKeys()
        self.expiring: SortedDict[str, bool] = SortedDict()
        self.obsolete = 0
        self._far: dict[str, Key] = {}  # used before those in `hot`
        self._old: dict[str, Key] = {}  # used before those, and forgotten a few at a time
        self._size = 0  # of what came to `hot`, in bytes, roughly
        self._rows = rows
        self._saving = ChangedKeys()  # had changed when the files turned
        self._unsaved: Iterator[tuple[str, Key]] = iter(())  # those of them that are not saved yet
        self._saving_expiring: SortedDict[str, bool] = SortedDict()
        self._timers: dict[str, bytes] = {}  # only if there are no rows
        self._count = self.checkpointed_record = 0
        self.membership: bytes | None = None
        self.log = None if rows is None else ChangeLog(rows)
        self.checkpoints = 0
        self._durable_checkpoint = self._requested_checkpoint = 0
        self._has_dead_rows = False  # until it has, a new key takes one look-up instead of two
        self._migrated: str | None = None  # the key after which `migrate` goes on; None: it is done
        if rows is not None:
            count, recorded, self.membership = rows.get([COUNT, JOURNAL, MEMBERSHIP])
            if count is None or recorded is None:
                raise damaged(COUNT if count is None else JOURNAL)
            self._count = cbor2.loads(count)
            self.checkpointed_record = int.from_bytes(recorded, "big")
            self._has_dead_rows = any(rows.rows(DEAD, DEAD + _BEYOND))
            (migrated,) = rows.get([MIGRATED])
            if self._count:
                self._migrated = "" if migrated is None else migrated.decode() or None

    # --- Reading -----------------------------------------------------------------------

    def get(self, name: str) -> Key:
        """Return what is remembered of a key. A key that nobody wrote is a blank one."""
        if name not in self.hot:
            self.prefetch([name])
        return self.hot[name]

    def prefetch(self, names: Iterable[str]) -> None:
        """Bring keys near, with one look-up for all that are only on disk."""
        hot, changed, saving = self.hot, self.changed, self._saving
        absent = []
        for name in names:
            key = (
                self._far.pop(name, None)
                or changed.get(name)
                or saving.get(name)
                or changed.dead.get(name)
                or saving.dead.get(name)
            )
            if key is None:
                absent.append(name)
            else:
                hot[name] = key
                self._size += _KEY_BYTES + getsizeof(name) + size_of_versions(key)
        self._size += _KEY_BYTES * len(absent) + sum(map(getsizeof, absent))
        if absent and self._rows is not None:
            absent = self._bring_stored(absent, dead=False)
        if absent and self._has_dead_rows:
            absent = self._bring_stored(absent, dead=True)
        for name in absent:
            hot[name] = Key()

    def _bring_stored(self, names: list[str], *, dead: bool) -> list[str]:
        """Bring keys near from the live or the dead ones on disk. Return the missing ones."""
        assert self._rows is not None
        kind = DEAD if dead else SUMMARY
        found = self._rows.get([kind + name.encode() for name in names])
        if found.count(None) == len(names):
            return names
        absent = []
        for name, data in zip(names, found, strict=True):
            if data is None:
                absent.append(name)
            else:
                self.hot[name] = key = load_key(self._rows, name, data, dead=dead)
                self._size += size_of_versions(key)
        return absent

    def evict(self, size: int) -> None:
        """Forget the keys that were not used lately, if there are too many in memory.

        Args:
            size: how many bytes are about to come.
        """
        self._size += size
        if self._size > MAX_HOT_BYTES:
            self._size = size
            self._old, self._far, self.hot = self._far, self.hot, {}
        for _ in range(min(len(self._old), _FORGOTTEN)):
            self._old.popitem()

    def after(self, prefix: str, after: str) -> Iterator[tuple[str, Key]]:
        """Iterate, in order, over the keys that begin with ``prefix`` and sort after ``after``."""
        unsaved = self.changed, self.changed.dead, self._saving, self._saving.dead
        stored = [self._stored(prefix, after, dead=dead) for dead in (False, True)]
        return self._merged(*(keys.after(prefix, after) for keys in unsaved), *stored)

    def live(self, prefix: str, after: str) -> Iterator[tuple[str, Key | None]]:
        """Iterate as :meth:`after` does, but without most dead keys. The others come as None."""
        unsaved = [keys.after(prefix, after) for keys in (self.changed, self._saving)]
        for name, key in self._merged(*unsaved, self._stored(prefix, after, dead=False)):
            yield name, None if is_dead(key) else key

    def _merged(self, *sources: Iterator[tuple[str, Key | _Row]]) -> Iterator[tuple[str, Key]]:
        """Merge keys and rows that are each in order. A key that has changed replaces its row."""
        last = None
        for name, key in merge(*sources, key=itemgetter(0)):
            if name != last:
                if isinstance(key, _Row):
                    assert self._rows is not None
                    key = self._changed(name) or load_key(self._rows, name, key.data, dead=key.dead)
                yield name, key
            last = name

    def _changed(self, name: str) -> Key | None:
        """Return a key if its rows may be out of date."""
        return self.changed.find(name) or self._saving.find(name)

    def _stored(self, prefix: str, after: str, *, dead: bool) -> Iterator[tuple[str, _Row]]:
        """Yield the names and the rows of the live or dead keys on disk, as :meth:`after` does."""
        if self._rows is None:
            return
        first = summary_name(prefix, dead=dead)
        start, end = max(first, summary_name(after, dead=dead) + b"\0"), first + _BEYOND
        if start < end:
            for name, data in self._rows.rows(start, end):
                yield name[1:].decode(), _Row(data, dead)

    def missing(self, tops: Mapping[str, int]) -> dict[str, int]:
        """Return those of these keys and versions that are above the latest version known here."""
        tops = tops if self.log is None else self.log.without_recent(tops)
        hot, far, changed = self.hot, self._far, self.changed
        found = {name: hot.get(name) or far.get(name) or changed.get(name) for name in tops}
        self.prefetch([name for name, key in found.items() if key is None])
        return {name: top for name, top in tops.items() if (found[name] or hot[name]).latest < top}

    def tops(self, after: str) -> Iterator[tuple[str, int]]:
        """Iterate in order over a snapshot of the saved keys after ``after``, with their tops."""
        stored = [self._stored("", after, dead=dead) for dead in (False, True)]
        for name, (data, dead) in merge(*stored, key=itemgetter(0)):
            try:
                top, *_ = load_summary(data)
            except ValueError as error:
                raise damaged(summary_name(name, dead=dead)) from error
            yield name, top

    def read_rows(self, start: bytes, most: int, most_bytes: int) -> bytes:
        """Read some rows, which verifies their checksums. Return the next name, or b"" if none."""
        for name, data in () if self._rows is None else self._rows.rows(start):
            if most <= 0 or most_bytes <= 0:
                return name
            most, most_bytes = most - 1, most_bytes - len(data)
        return b""

    def may_expire(self, after: str, most: int) -> list[str]:
        """Return some of the keys behind ``after`` whose latest value expires, in order.

        With them come keys of which this was so before. At most ``most`` keys are returned, and
        none only if there are no more.
        """
        unsaved = [
            names.irange(after, inclusive=(False, True))
            for names in (self.expiring, self._saving_expiring)
        ]
        return [*dict.fromkeys(islice(merge(*unsaved, self._stored_expiring(after)), most))]

    def _stored_expiring(self, after: str) -> Iterator[str]:
        if self._rows is None:
            return
        for name, _ in self._rows.rows(expiring_name(after) + b"\0"):
            if not name.startswith(EXPIRING):
                break
            yield name[1:].decode()

    def timers(self, names: list[str]) -> list[bytes | None]:
        """Return what :meth:`save_timers` has saved for each of these keys, or None."""
        if self._rows is None:
            return [self._timers.get(name) for name in names]
        return self._rows.get([expiring_name(name) for name in names])

    def save_timers(self, timers: dict[str, bytes]) -> None:
        """Note something in the rows that say that values expire. It may get lost at any time."""
        if self._rows is None:
            self._timers |= timers
        elif timers:
            self._rows.write([(expiring_name(name), data) for name, data in timers.items()])

    def statistics(self) -> tuple[int, int]:
        """Return how many keys have more than promises, and how many bytes are on disk."""
        new = [key for _, key in self.changed.each() if key.top != NO_TOP and not is_counted(key)]
        new += [
            key
            for name, key in self._saving.each()
            if key.top != NO_TOP and not is_counted(key) and self.changed.find(name) is None
        ]
        return self._count + len(new), 0 if self._rows is None else self._rows.size()

    # --- Saving ------------------------------------------------------------------------

    def mark_changed(self, name: str, key: Key) -> None:
        """Take note that a key has changed. For a live one, setting ``changed`` does the same."""
        if not is_dead(key):
            self.changed[name] = key
            return
        self.changed.remove(name)
        self.changed.dead[name] = key
        self.obsolete += isinstance(key.registers, StoredRegisters) and not key.registers.dead

    @property
    def next_checkpoint(self) -> int:
        """The number of the first checkpoint that has all changes so far."""
        return self.checkpoints + bool(self.changed or self.changed.dead)

    def request_checkpoint(self, number: int) -> bool:
        """Ask for a checkpoint before the journal is full. Return whether it is durable already."""
        self._requested_checkpoint = max(self._requested_checkpoint, number)
        return number <= self._durable_checkpoint

    def wants_checkpoint(self) -> bool:
        """Return whether a checkpoint was requested, and compaction has room for its table."""
        is_requested = self._requested_checkpoint > self.checkpoints
        return is_requested and self._rows is not None and not self._rows.is_compacting()

    def begin_checkpoint(self) -> None:
        """Begin to save all that has changed by now. What was to be saved before must be saved."""
        assert not self._saving, "the last turn must be saved"
        self.checkpoints += 1
        self._saving, self.changed = self.changed, ChangedKeys()
        self._saving_expiring, self.expiring = self.expiring, SortedDict()
        self.obsolete = 0
        self.restart_checkpoint()

    def backlog(self) -> str | None:
        """Return why saving should wait for compaction of the store, or None if it need not."""
        assert self._rows is not None
        return self._rows.backlog()

    def restart_checkpoint(self) -> None:
        """Begin to save the same keys from the start, after that has failed."""
        self._unsaved = self._saving.each()

    def write_checkpoint(self, most: int) -> bool:
        """Save further keys, until they have ``most`` versions. Return False if none was left.

        They are durable only after :meth:`flush_checkpoint`.
        """
        assert self._rows is not None
        assert self.log is not None
        keys = []
        for name, key in self._unsaved:
            keys.append((name, key))
            most -= len(key.registers) or 1
            if most <= 0:
                break
        if not keys:
            return False
        rows: list[tuple[bytes, bytes | None]] = []
        kept = [dump_key(self._rows, name, key, rows) for name, key in keys]
        self._has_dead_rows = self._has_dead_rows or any(registers.dead for registers in kept)
        count = self._count + sum([key.top != NO_TOP and not is_counted(key) for _, key in keys])
        # A key is saved as it is now. The journal may never get the commit that lets it expire.
        for news in filter(None, (self._saving_expiring, self.expiring)):
            rows += [(expiring_name(name), b"") for name, _ in keys if news.get(name)]
        rows += [(COUNT, cbor2.dumps(count)), (MEMBERSHIP, self.membership)]
        self.log.write(rows, [(name, key, stored_top(key)) for name, key in keys])
        self._count = count
        for (_, key), registers in zip(keys, kept, strict=True):
            key.registers = registers
        return True

    def flush_checkpoint(self, number: int) -> None:
        """Make durable what was saved. This may run in another thread.

        Args:
            number: of the last record of the journal before the turn. The rows contain all that it
                and the records before it have.
        """
        assert self._rows is not None
        expiring = (
            (expiring_name(name), b"" if expires else None)
            for name, expires in self._saving_expiring.items()
            if expires or name not in self.expiring  # or it may be saved with a later value
        )
        while some := [*islice(expiring, CHECKPOINT_STEP_VERSIONS)]:
            self._rows.write(some)
        last = [(JOURNAL, number.to_bytes(8, "big")), (MEMBERSHIP, self.membership)]
        self._rows.write([*last, (MIGRATED, b"")] if self._migrated is None else last)
        self._rows.flush()

    def end_checkpoint(self) -> None:
        """Take note that all that had changed at the last turn is durable."""
        self._saving = ChangedKeys()
        self._durable_checkpoint = self.checkpoints
        if self.log is not None:
            self.log.mark_durable()

    # --- Maintenance -------------------------------------------------------------------

    def migrate(self, most: int) -> bool:
        """Move dead keys that an earlier format has left among the live ones, on disk.

        Scans are correct without this, but slow. It resumes after a restart.

        Args:
            most: how many keys to look at.

        Returns:
            Whether there are more.
        """
        if self._rows is None or self._migrated is None:
            return False
        found = [*islice(self._stored("", self._migrated, dead=False), most)]
        dead = {}
        for name, (data, _) in found:
            key = load_key(self._rows, name, data, dead=False)
            if key.top == key.latest and not has_value(key):
                dead[name] = data
        last = None if len(found) < most else max(name for name, _ in found)
        rows: list[tuple[bytes, bytes | None]] = [(MIGRATED, (last or "").encode())]
        for name, data in dead.items():
            rows += (summary_name(name), None), (summary_name(name, dead=True), data)
        self._rows.write(rows)
        self._migrated = last
        self._has_dead_rows |= bool(dead)
        self.obsolete += len(dead)
        for name in dead:
            cached = self.hot.get(name) or self._far.get(name) or self._changed(name)
            if cached is not None:
                assert isinstance(cached.registers, StoredRegisters), "it has a row"
                cached.registers.dead = True
        return last is not None

    def compact(self, start: bytes) -> bytes | None:
        """Free disk space, a part at a time: see :meth:`.Rows.compact`."""
        return None if self._rows is None else self._rows.compact(start)


class Memory:
    """Where an acceptor without a disk keeps what it remembers, from one start to the next."""

    def __init__(self, membership: bytes | None = None) -> None:
        self._keys = Keys()
        self._keys.membership = membership

    def open(self) -> tuple[Keys, None]:
        """Return the keys. There is no journal."""
        return self._keys, None

    def close(self) -> None:
        """Do nothing, for there is no file to close."""
