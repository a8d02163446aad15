"""What a call returns to the user: :class:`Entry`."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from itertools import zip_longest
from typing import Any


@dataclass(frozen=True, slots=True, repr=False)
class Entry:
    """One version of one key, as it was chosen.

    Attributes:
        key: the key.
        ver: its version, counted from 0.
        val: the value; None for a tombstone.
        deleted: whether this version is a tombstone, which marks the key as deleted.
        ttl: after how many seconds the acceptors delete the value, unless it is renewed; None: it
            does not expire.
        until: until when this process may rely on the value, on the clock of ``leases.now()``;
            None: it does not expire, or another process has written or renewed it. This does not
            count when entries are compared.
    """

    key: str
    ver: int
    val: Any
    deleted: bool = False
    ttl: float | None = None
    until: float | None = field(default=None, compare=False)

    def __repr__(self) -> str:
        """Leave out what only entries have that expire."""
        shown = f"key={self.key!r}, ver={self.ver!r}, val={self.val!r}, deleted={self.deleted!r}"
        for name in ("ttl", "until"):
            if (value := getattr(self, name)) is not None:
                shown += f", {name}={value!r}"
        return f"{type(self).__qualname__}({shown})"


def _unpickle(entry: Entry, state: list[Any]) -> None:
    """Set the fields of an entry. Those that release 0.1.0 pickled lack ``ttl`` and ``until``."""
    for each, value in zip_longest(fields(entry), state):
        object.__setattr__(entry, each.name, value)


# Not in the class: before Python 3.11.4, `dataclass` replaces the `__setstate__` that it finds.
Entry.__setstate__ = _unpickle  # type: ignore[attr-defined]
