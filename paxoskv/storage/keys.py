"""An acceptor's keys: recently changed or used keys are in memory, the rest are on disk.

A key in memory is a single object, mutated in place. Changes go to the journal first and to the
rows on disk later. When the journal rotates, a *checkpoint* writes all keys changed so far, a few
at a time, between requests. A frequently changed key is written once per checkpoint.

A key is *dead* if its top is a tombstone known to be chosen, or if it has only promises. Dead keys
are kept apart from live ones, in memory and on disk, so that scans need not skip them. They are
never dropped, because versions and fencing tokens must continue from where they were.

An in-memory acceptor has no rows and no checkpoints, so its keys stay in ``changed`` forever.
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
"""Name of the row that counts the keys on disk that have more than promises."""

JOURNAL: Final = b"journal"
"""Name of the row with the number of the last checkpointed journal record."""

MEMBERSHIP: Final = b"members"
"""Name of the row with the epoch. A cluster's initial members have no such row in epoch 0."""

MIGRATED: Final = b"migrated"
"""Name of the row with the last key that :meth:`Keys.migrate` examined; empty when finished."""

_KEY_BYTES: Final = 512  # approximate memory per key, excluding its name and values
_EVICT_STEP: Final = 512  # keys evicted per step: freeing all at once would take too long
_BEYOND: Final = b"\xff"  # sorts above every byte of UTF-8


class _Row(NamedTuple):
    """A key's summary as stored on disk, and whether it is stored among the dead keys."""

    data: bytes
    dead: bool


class Keys:
    """The keys of one acceptor.

    Args:
        rows: the store on disk, or None to keep all keys in memory.

    Attributes:
        hot: recently used keys. Request handlers may look here before calling :meth:`get`.
        changed: the keys changed since the last journal rotation.
        expiring: the keys whose latest value has started (True) or stopped (False) having a TTL
            since that rotation.
        obsolete: roughly how many live-key rows have become obsolete since that rotation because
            their keys died. Scans must skip these rows until after the next checkpoint.
        checkpointed_record: the number of the last journal record in the rows when they were
        opened.
        membership: the row with the epoch, or None. It is written with every batch of keys, so that
            no stored key has a vote from a later epoch than the stored one.
        log: the change log, or None if there are no rows.
        checkpoints: how many checkpoints have begun since the rows were opened.

    Raises:
        StoreDamaged: the data on disk is corrupt.
        StoreError: the disk cannot be read. Any method may raise these errors.
    """

    def __init__(self, rows: Rows | None = None) -> None:
        self.hot: dict[str, Key] = {}
        self.changed = ChangedKeys()
        self.expiring: SortedDict[str, bool] = SortedDict()
        self.obsolete = 0
        self._warm: dict[str, Key] = {}  # used before those in `hot`
        self._old: dict[str, Key] = {}  # older still; evicted a few at a time
        self._size = 0  # approximate bytes added to `hot`
        self._rows = rows
        self._saving = ChangedKeys()  # the keys of the current checkpoint
        self._unsaved: Iterator[tuple[str, Key]] = iter(())  # those not written yet
        self._saving_expiring: SortedDict[str, bool] = SortedDict()
        self._timers: dict[str, bytes] = {}  # only if there are no rows
        self._count = self.checkpointed_record = 0
        self.membership: bytes | None = None
        self.log = None if rows is None else ChangeLog(rows)
        self.checkpoints = 0
        self._durable_checkpoint = self._requested_checkpoint = 0
        self._has_dead_rows = False  # while false, a new key needs one lookup instead of two
        self._migrated: str | None = None  # `migrate` resumes after this key; None: finished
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
        """Return a key's state, which is blank if the key was never written."""
        if name not in self.hot:
            self.prefetch([name])
        return self.hot[name]

    def prefetch(self, names: Iterable[str]) -> None:
        """Load keys into ``hot``, with one batched lookup for those that are only on disk."""
        hot, changed, saving = self.hot, self.changed, self._saving
        absent = []
        for name in names:
            key = (
                self._warm.pop(name, None)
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
        """Load live or dead keys from disk into ``hot``. Return the names not found."""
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
        """Evict keys that were not used recently, if the cache is over its limit.

        Args:
            size: the number of bytes about to be added.
        """
        self._size += size
        if self._size > MAX_HOT_BYTES:
            self._size = size
            self._old, self._warm, self.hot = self._warm, self.hot, {}
        for _ in range(min(len(self._old), _EVICT_STEP)):
            self._old.popitem()

    def after(self, prefix: str, after: str) -> Iterator[tuple[str, Key]]:
        """Iterate, in order, over the keys that begin with ``prefix`` and sort after ``after``."""
        unsaved = self.changed, self.changed.dead, self._saving, self._saving.dead
        stored = [self._stored(prefix, after, dead=dead) for dead in (False, True)]
        return self._merged(*(keys.after(prefix, after) for keys in unsaved), *stored)

    def live(self, prefix: str, after: str) -> Iterator[tuple[str, Key | None]]:
        """Iterate like :meth:`after`, skipping most dead keys and yielding None for the rest."""
        unsaved = [keys.after(prefix, after) for keys in (self.changed, self._saving)]
        for name, key in self._merged(*unsaved, self._stored(prefix, after, dead=False)):
            yield name, None if is_dead(key) else key

    def _merged(self, *sources: Iterator[tuple[str, Key | _Row]]) -> Iterator[tuple[str, Key]]:
        """Merge sorted streams of keys and rows. A changed key takes precedence over its row."""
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
        """Return the entries of ``tops`` whose version is above the latest one known here."""
        tops = tops if self.log is None else self.log.without_recent(tops)
        hot, warm, changed = self.hot, self._warm, self.changed
        found = {name: hot.get(name) or warm.get(name) or changed.get(name) for name in tops}
        self.prefetch([name for name, key in found.items() if key is None])
        return {name: top for name, top in tops.items() if (found[name] or hot[name]).latest < top}

    def tops(self, after: str) -> Iterator[tuple[str, int]]:
        """Iterate in order over a snapshot of the stored keys after ``after``, with their tops."""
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
        """Return, in order, up to ``most`` keys after ``after`` whose latest value expires.

        The result may include keys whose value no longer has a TTL. It is empty only if there are
        no more keys.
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
        """Store timer state in the keys' expiry rows. Best effort: it may be lost at any time."""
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

    # --- Checkpoints -------------------------------------------------------------------

    def mark_changed(self, name: str, key: Key) -> None:
        """Record that a key has changed. For a live key, adding it to ``changed`` is equivalent."""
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
        """Begin a checkpoint of all changes so far. The previous checkpoint must have ended."""
        assert not self._saving, "the last turn must be saved"
        self.checkpoints += 1
        self._saving, self.changed = self.changed, ChangedKeys()
        self._saving_expiring, self.expiring = self.expiring, SortedDict()
        self.obsolete = 0
        self.restart_checkpoint()

    def backlog(self) -> str | None:
        """Return why the checkpoint should wait for RocksDB compaction, or None if it need not."""
        assert self._rows is not None
        return self._rows.backlog()

    def restart_checkpoint(self) -> None:
        """Restart the current checkpoint from its first key, after a failure."""
        self._unsaved = self._saving.each()

    def write_checkpoint(self, most: int) -> bool:
        """Write the next keys, about ``most`` versions in all. Return False if none was left.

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
        # A key is written in its current state, so its expiry row must go with it: the commit that
        # makes it expire may never reach the journal.
        for news in filter(None, (self._saving_expiring, self.expiring)):
            rows += [(expiring_name(name), b"") for name, _ in keys if news.get(name)]
        rows += [(COUNT, cbor2.dumps(count)), (MEMBERSHIP, self.membership)]
        saved = [(name, key, stored_top(key)) for name, key in keys]
        self.log.write(rows, saved, self._saving.unanimous)
        self._count = count
        for (_, key), registers in zip(keys, kept, strict=True):
            key.registers = registers
        return True

    def flush_checkpoint(self, number: int) -> None:
        """Make the checkpoint durable. This may run in another thread.

        Args:
            number: the number of the last journal record before the rotation. The rows contain all
                changes up to and including that record.
        """
        assert self._rows is not None
        expiring = (
            (expiring_name(name), b"" if expires else None)
            for name, expires in self._saving_expiring.items()
            if expires or name not in self.expiring  # else a later value may be stored
        )
        while some := [*islice(expiring, CHECKPOINT_STEP_VERSIONS)]:
            self._rows.write(some)
        last = [(JOURNAL, number.to_bytes(8, "big")), (MEMBERSHIP, self.membership)]
        self._rows.write([*last, (MIGRATED, b"")] if self._migrated is None else last)
        self._rows.flush()

    def end_checkpoint(self) -> None:
        """Record that all changes from before the last journal rotation are durable."""
        self._saving = ChangedKeys()
        self._durable_checkpoint = self.checkpoints
        if self.log is not None:
            self.log.mark_durable()

    # --- Maintenance -------------------------------------------------------------------

    def migrate(self, most: int) -> bool:
        """Move dead keys that an earlier format stored among the live ones to their own range.

        Scans are correct without this, but slow. The migration resumes after a restart.

        Args:
            most: how many keys to examine.

        Returns:
            Whether more keys remain.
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
            cached = self.hot.get(name) or self._warm.get(name) or self._changed(name)
            if cached is not None:
                assert isinstance(cached.registers, StoredRegisters), "it has a row"
                cached.registers.dead = True
        return last is not None

    def compact(self, start: bytes) -> bytes | None:
        """Free disk space incrementally: see :meth:`.Rows.compact`."""
        return None if self._rows is None else self._rows.compact(start)


class Memory:
    """The storage of an in-memory acceptor. It keeps the keys from one ``open`` to the next."""

    def __init__(self, membership: bytes | None = None) -> None:
        self._keys = Keys()
        self._keys.membership = membership

    def open(self) -> tuple[Keys, None]:
        """Return the keys. There is no journal."""
        return self._keys, None

    def close(self) -> None:
        """Do nothing: there is no file to close."""
