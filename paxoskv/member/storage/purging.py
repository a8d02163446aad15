"""Purging in the store: :mod:`paxoskv.paxos.purging` explains the steps.

The requests of a purge are journaled like any other. But their changes go to the rows at once, not
with the next checkpoint, which writes keys in any order. After a crash, a raised range without the
record of a kept key would delete that key; and a key that was erased before its range had risen
would use its versions again.

A replay may meet rows that are ahead of it. That is harmless: a Purge is true at any time, and
the number of the decided step only rises.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final

import cbor2

from paxoskv.limits import MAX_DIRTY_KEYS, MAX_STEP_KEYS
from paxoskv.paxos.keyspace import Key
from paxoskv.paxos.purging import Content, Freeze, KeyState, Listing, ListRange, Purge, mark_purged

from ._stored import StoredRegisters, is_dead
from .checkpoint import write_keys
from .keys import Keys
from .records import PURGING
from .rows import Row

SLICE_KEYS: Final = MAX_STEP_KEYS
"""The most records that a Purge visits before other tasks run. A usual step takes one slice."""


def list_range(keys: Keys, request: ListRange) -> Listing:
    """List the first records of a range."""
    start, ranges = request.start, keys.ranges
    end = min(request.end, ranges.end_at(start))
    found = [*islice(keys.between(start, end), MAX_STEP_KEYS + 1)] if request.with_records else []
    if len(found) > MAX_STEP_KEYS:
        end, _ = found.pop()
    records = [(name, _state_of(key)) for name, key in found if not ranges.imply(name, key)]
    return Listing(end, ranges.version_of(start), len(ranges), (*records,))


def _state_of(key: Key) -> KeyState:
    content = Content.TOMBSTONE if is_dead(key) else Content.VALUE
    return KeyState(key.reach, content if key.reach == key.latest else Content.UNDECIDED, key.floor)


def freeze(keys: Keys, request: Freeze) -> bool:
    """Freeze a range, if the request is for the next step. Return whether it is."""
    if request.step != keys.decided_step + 1:
        return False
    # Two coordinators may compete for a step, and either may win.
    other = keys.frozen or request
    start, end = min(request.start, other.start), max(request.end, other.end)
    keys.frozen = request._replace(start=start, end=end)
    _write(keys, {})
    return True


def thaw(keys: Keys, step: int) -> None:
    """Record that a step is decided, and end a freeze for that step or an earlier one."""
    if step > keys.decided_step:
        keys.decided_step, keys.frozen = step, None
        _write(keys, {})


def split(keys: Keys, request: Purge) -> tuple[Purge | None, Purge]:
    """Return the first slice of a Purge, and the rest; or None, and a Purge that is short enough.

    A range had at most ``MAX_STEP_KEYS`` records when it was listed, but may have any number now.
    """
    start, end, ver, kept = request
    for cut, _ in islice(keys.between(start, end), SLICE_KEYS, None):
        first = Purge(start, cut, ver, (*(name for name in kept if name < cut),))
        return first, Purge(cut, end, ver, (*(name for name in kept if name >= cut),))
    return None, request


def purge(
    keys: Keys, request: Purge, on_forget: Callable[[str, Key], None] | None = None
) -> list[str]:
    """Raise the version of a range, and erase the records that it makes needless.

    This visits every record of the range, so :func:`split` the request first.

    Args:
        on_forget: is called with each of those records before it changes.

    Returns:
        The keys that were not dead here, because this acceptor has missed their deletion.
    """
    start, end, ver, kept = request
    # If this Purge is a repetition, many keys may have been written since. They need no change.
    found = keys.between(start, end)
    batch = {name: key for name, key in found if key.floor < ver or key.reach == ver}
    # A kept key needs a record even if this acceptor has never heard of it.
    exempt = {name: batch.pop(name) if name in batch else keys.get(name) for name in kept}
    missed = [name for name, key in batch.items() if not is_dead(key)]
    for name, key in batch.items():
        if on_forget is not None:
            on_forget(name, key)
        mark_purged(key, ver)
    # After a crash, the raised range would delete a kept key that has no rows. So write such keys.
    batch |= {
        name: key for name, key in exempt.items() if not isinstance(key.registers, StoredRegisters)
    }
    keys.raise_range(start, end, ver, batch)
    _write(keys, batch)
    if len(keys.changed.dead) >= MAX_DIRTY_KEYS:  # the journal counts a Purge as one request
        keys.request_checkpoint(keys.next_checkpoint)
    return missed


def _write(keys: Keys, batch: dict[str, Key]) -> None:
    """Write some keys and the state of purging, atomically."""
    keys.has_purging = True
    if keys.rows is not None:
        state = [*keys.ranges.versions.items()], keys.decided_step, keys.frozen
        row: Row = PURGING, cbor2.dumps(state)
        write_keys(keys, [*batch.items()], row)
