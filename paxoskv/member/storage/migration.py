"""Sets the dead keys apart in a store that was upgraded from an earlier format.

Formats 4 and 5 stored dead (deleted) keys among the live ones, where every scan must skip them.
Such scans are correct, but slow. So this moves the dead keys to their own range of rows, a few at
a time. The store records how far the migration has got, so it resumes after a restart.
"""

from __future__ import annotations

from itertools import islice

from ._stored import StoredRegisters, has_value, load_key
from .keys import Keys
from .records import MIGRATED, summary_name


def migrate(keys: Keys, most: int) -> bool:
    """Examine the next ``most`` keys, and move those that are dead. Return whether more remain.

    Raises:
        StoreDamaged, StoreError: the disk has failed.
    """
    summaries = keys.summaries
    if keys.rows is None or summaries.migrated is None:
        return False
    found = [*islice(summaries.after("", summaries.migrated, dead=False), most)]
    dead = {}
    for name, (data, _) in found:
        key = load_key(keys.rows, name, data, dead=False)
        if key.top == key.latest and not has_value(key):
            dead[name] = data
    last = None if len(found) < most else max(name for name, _ in found)
    batch: list[tuple[bytes, bytes | None]] = [(MIGRATED, (last or "").encode())]
    for name, data in dead.items():
        batch += (summary_name(name), None), (summary_name(name, dead=True), data)
    keys.rows.write(batch)
    summaries.migrated = last
    summaries.has_dead |= bool(dead)
    keys.obsolete += len(dead)
    for name in dead:
        cached = keys.cached(name)
        if cached is not None:
            assert isinstance(cached.registers, StoredRegisters), "it has a row"
            cached.registers.dead = True
    return last is not None
