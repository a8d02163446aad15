"""Reads the intact tables of a damaged RocksDB store, for a rescue and never for a member.

One damaged table keeps a store from opening, or hides the rows of all tables in its range. A repair
drops that table silently, and the other rows then no longer fit together: a summary may call a
version chosen whose register is missing, or is a vote that has lost. So each register counts alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from rocksdict import AccessType, Options, Rdict

from paxoskv.paxos.messages import NO_TOP

from . import records
from ._rocks import _translate_errors
from .rows import Row, Rows


def add_intact_tables(
    scratch: Path, new: Rows, is_wanted: Callable[[str], bool]
) -> Iterator[tuple[str, int]]:
    """Repair a scratch copy of the tables, and add their later versions of some keys to ``new``.

    Yields the key and version of each tombstone that has only a summary. Raises ``StoreError`` if
    the repair or the disk fails, or the process may not open all tables at once.
    """
    for name, data in _repaired_rows(scratch):
        if name.startswith(records.REGISTER):
            key, ver = name[3:-8].decode(), records.version_of(name)
            register, is_chosen = data, records.load_chosen(data) is not None
        else:
            key, (ver, _, _, chosen) = name[1:].decode(), records.load_summary(data)
            register, is_chosen = records.register_of_only(data) or b"", ver in chosen
        if not is_wanted(key):
            continue
        live, dead = records.summary_name(key), records.summary_name(key, dead=True)
        summary = next(filter(None, new.get([live, dead])), None)
        top, _, floor, known = records.load_summary(summary) if summary else (NO_TOP, 0, 0, ())
        if (ver, is_chosen) < (top, top in known):
            continue
        if register and records.load_register(register).observation:
            known = [ver] if is_chosen and ver not in known else known
            row = records.register_name(records.registers_prefix(key), ver), register
            new.write([row, (live, records.dump_summary(ver, ver, floor, known)), (dead, None)])
        elif name == dead and ver > top:
            yield key, ver


def _repaired_rows(scratch: Path) -> Iterator[Row]:
    options = Options(raw_mode=True)
    with _translate_errors(scratch):
        Rdict.repair(str(scratch), options)
        # All tables are in level 0 now, so a writable store would rewrite them all.
        with closing(Rdict(str(scratch), options, None, AccessType.read_only())) as rocks:
            found = rocks.iter()
            for kind in records.SUMMARY, records.REGISTER, records.DEAD:  # older forms first
                found.seek(kind)
                while isinstance(name := found.key(), bytes) and name.startswith(kind):
                    yield name, found.value()
                    found.next()
                found.status()  # raises if the rows have ended because of an error
