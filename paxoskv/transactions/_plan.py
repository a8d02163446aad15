"""Runs the function of a transaction. This does no I/O, so the caller's own thread can do it."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias

from paxoskv._base.arguments import check_key, check_ttl, type_name
from paxoskv._base.tasks import call_unprotected
from paxoskv.entry import Delete, Entry, Put
from paxoskv.leases import leased
from paxoskv.locks import check_not_held
from paxoskv.paxos.operation import VALUE, VERSION, Known, value_of
from paxoskv.values import encode_value, to_entry

Seen: TypeAlias = dict[str, Known | None]
"""The latest version of each key that was read; None: it has none."""

Writes: TypeAlias = dict[str, bytes | None]
"""The encoded value for each key; None: a tombstone."""

Function: TypeAlias = Callable[[Mapping[str, Entry]], Mapping[str, Put | Delete] | None]
"""The function of :meth:`.KV.transact`."""


class Plan(NamedTuple):
    """The result of one run of the function. Its keys lack the namespace.

    Attributes:
        used: the keys that it has looked up or written.
        outcome: what to write, or the error to raise. It counts only if the used keys that were not
            read have no value.
    """

    used: list[str]
    outcome: Writes | Exception


Compute: TypeAlias = Callable[[Seen], Plan | Coroutine[Any, Any, Plan]]
"""A result of :func:`planning`, or a coroutine function that runs one in another thread."""


class _Entries(Mapping[str, Entry]):
    """What the function gets: the entries that have a value. It notes the keys that are looked up.

    A key that was not read seems to be missing. If it is not, the function must run again.
    """

    def __init__(self, seen: Seen) -> None:
        self.used: dict[str, None] = {}
        self._entries = {
            key: to_entry(key, known[VERSION], known[VALUE])
            for key, known in seen.items()
            if known is not None and known[VALUE] is not None
        }

    def __getitem__(self, key: str) -> Entry:
        self.used[check_key(key)] = None
        return self._entries[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def __repr__(self) -> str:
        return repr(self._entries)


def planning(function: Function, namespace: str) -> Callable[[Seen], Plan]:
    """Wrap the function of a transaction, so that it maps versions to encoded values.

    The error in a plan is what the function has raised, or what a ``put`` would for its writes.
    """

    def compute(seen: Seen) -> Plan:
        entries, writes = _Entries(seen), Writes()
        try:
            for key, write in _checked(call_unprotected(function, entries)).items():
                entries.used[key] = None
                old = value_of(seen.get(key))
                if isinstance(write, Put):
                    check_not_held(namespace + key, old)
                    writes[key] = leased(encode_value(write.val), check_ttl(write.ttl))
                elif old is not None:
                    writes[key] = None
        except Exception as error:  # noqa: BLE001 - the call raises it, if it counts
            return Plan([*entries.used], error)
        return Plan([*entries.used], writes)

    return compute


def _checked(result: object) -> dict[str, Put | Delete]:
    """Return the writes in the function's result, or raise ``TypeError`` or ``ValueError``."""
    if not isinstance(result, Mapping | None):
        raise TypeError(
            "the function of transact must return a dict like {key: Put(val)}, or None, not "
            + type_name(result)
        )
    writes = {check_key(key): write for key, write in (result or {}).items()}
    for key, write in writes.items():
        if not isinstance(write, Put | Delete):
            raise TypeError(
                f"the write of {key!r} must be Put(...) or Delete(), not {type_name(write)}"
            )
    return writes
