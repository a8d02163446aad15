"""What clients called, when, and what they were told: as events, lines of JSON, operations."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import count
from pathlib import Path
from typing import Any, Protocol

Event = dict[str, Any]
"""An invoke, attempt or complete event, ready for JSON if its values are."""

APPENDS = frozenset({"put", "create", "update", "delete"})
"""The calls that write the version after the latest."""

WRITING = APPENDS | {"set", "propose"}
"""All calls that write."""

TOMBSTONE = "deleted"
"""The :func:`token_of` a tombstone. No value has it."""


class Outcome(StrEnum):
    """How a call ended."""

    OK = "ok"  # with entries
    NONE = "none"  # there was nothing
    TAKEN = "taken"  # by this entry
    COMPACTED = "compacted"  # with the latest entry known
    UNKNOWN = "unknown"  # perhaps this entry was written; also: it never ended
    FAILED = "failed"  # certainly nothing was written


SHOWN = frozenset({Outcome.OK, Outcome.TAKEN, Outcome.COMPACTED})
"""The outcomes whose entries are chosen."""

Name = tuple[str, int | None]
"""The client and the id of an operation."""


class LatestChosen(Protocol):
    """What a client is told of a version of a key."""

    @property
    def key(self) -> str: ...
    @property
    def ver(self) -> int: ...
    @property
    def val(self) -> Any: ...
    @property
    def deleted(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class Entry:
    """One version of one key."""

    key: str
    ver: int
    val: Any = None
    deleted: bool = False


@dataclass(frozen=True, slots=True)
class Attempt:
    """What the function of an update was given, and what it made of that."""

    base: Any
    val: Any


@dataclass(slots=True)
class Operation:
    """One call of one client.

    Attributes:
        client, id: who called; the two together name the call.
        call: ``set``, ``propose``, ``get``, ``latest``, ``put``, ``create``, ``update``,
            ``delete``, ``settle``, ``history`` or ``scan``; or ``watch``, for one entry that a
            watch yielded.
        key: the key; the prefix of a ``scan``.
        ver, val: its arguments, if it has such.
        of: for a ``settle``, the id of the write that it is about.
        exclusive: whether a ``set`` succeeds only by its own proposal, or an earlier attempt's.
        deletes: whether a ``set`` is a ``delete(key, ver)``.
        session: which of the client's ``KV`` objects has made an exclusive set or a settle.
        after, limit: the arguments of a ``scan``.
        began, ended: when it did; ``ended`` is infinite if the client never recorded that.
        attempts: those of an ``update``, in order. Only the last can have been written.
        outcome: how it ended.
        entries: what it returned or raised; if the outcome is unknown, what may have been written.
    """

    client: str
    id: int
    call: str
    key: str
    began: float
    ver: int | None = None
    val: Any = None
    of: int | None = None
    after: str = ""
    limit: int | None = None
    ended: float = math.inf
    attempts: list[Attempt] = field(default_factory=list)
    outcome: Outcome = Outcome.UNKNOWN
    entries: list[Entry] = field(default_factory=list)
    exclusive: bool = False
    deletes: bool = False
    session: str = ""

    def __str__(self) -> str:
        ver = "" if self.ver is None else f", {self.ver}"
        val = f", {self.val!r}" if self.call in {"set", "propose", "put", "create"} else ""
        val = (", deleted" if self.deletes else val) + ", exclusive" * self.exclusive
        returned = ", ".join(
            f"{'' if each.key == self.key else each.key + ':'}{each.ver}="
            f"{'deleted' if each.deleted else repr(each.val)}"
            for each in self.entries
        )
        return (
            f"{self.client}#{self.id} {self.call}({self.key}{ver}{val}) "
            f"[{self.began:.6f}, {self.ended:.6f}] {self.outcome} {returned}".rstrip()
        )


class Recorder:
    """Records the calls of one client.

    Args:
        client: its name, which no other client of the history has.
        clock: returns the time. All clients of a history must use the same clock.
        write: receives each event at once: ``list.append``, or what :func:`append_to` gives.
    """

    def __init__(
        self, client: str, clock: Callable[[], float], write: Callable[[Event], object]
    ) -> None:
        self._client = client
        self._clock = clock
        self._write = write
        self._ids = count()

    def invoke(self, call: str, key: str, **arguments: Any) -> int:
        """Record that a call begins, and return its id.

        Args:
            call: the name of the call.
            key: the key, or the prefix of a ``scan``.
            arguments: such as ``ver``, ``val`` and ``of``; see :class:`Operation`.
        """
        operation = next(self._ids)
        self._event("invoke", operation, call=call, key=key, **arguments)
        return operation

    def attempt(self, operation: int, base: Any, val: Any) -> None:
        """Record what the function of an update computed, before that can be written."""
        self._event("attempt", operation, base=base, val=val)

    def complete(self, operation: int, outcome: Outcome, *entries: LatestChosen) -> None:
        """Record how a call ended, and the entries that it was told."""
        returned = [
            {"key": each.key, "ver": each.ver, "val": each.val, "deleted": each.deleted}
            for each in entries
        ]
        self._event("complete", operation, outcome=str(outcome), entries=returned)

    def _event(self, kind: str, operation: int, **fields: Any) -> None:
        head = {"event": kind, "time": self._clock(), "client": self._client, "id": operation}
        self._write(head | fields)


@contextmanager
def append_to(path: Path) -> Iterator[Callable[[Event], None]]:
    """Open a file to append events as lines of JSON, each at once, so that a kill loses none."""
    with path.open("ab", buffering=0) as file:

        def write(event: Event) -> None:
            file.write(json.dumps(event).encode() + b"\n")

        yield write


def read_events(paths: Iterable[Path]) -> Iterator[Event]:
    """Yield the events in files of JSON lines. A last line that was cut off is left out."""
    for path in paths:
        for line in path.read_text().splitlines(keepends=True):
            if line.endswith("\n"):
                yield json.loads(line)


def operations(events: Iterable[Event]) -> list[Operation]:
    """Return the operations that these events record, in the order in which they began."""
    found: dict[tuple[str, int], Operation] = {}
    for event in events:
        fields = dict(event)
        kind, time = fields.pop("event"), fields.pop("time")
        name = fields["client"], fields["id"]
        match kind:
            case "invoke":
                found[name] = Operation(**fields, began=time)
            case "attempt":
                found[name].attempts.append(Attempt(fields["base"], fields["val"]))
            case "complete":
                operation = found[name]
                operation.ended = time
                operation.outcome = Outcome(fields["outcome"])
                operation.entries = [Entry(**each) for each in fields["entries"]]
            case _:
                raise ValueError(f"an event of kind {kind!r}")
    return sorted(found.values(), key=lambda operation: operation.began)


def name_of(operation: Operation) -> Name:
    return operation.client, operation.id


def own_token(write: Operation) -> str:
    """Return the :func:`token_of` the entry that a write with a given value proposes."""
    return TOMBSTONE if write.deletes else token(write.val)


def token(val: Any) -> str:
    """Return a text that is equal for equal values only; 1, True and 1.0 differ."""
    return json.dumps(val, sort_keys=True, default=repr)


def token_of(entry: Entry) -> str:
    """Return the :func:`token` of an entry's value, or another text for a tombstone."""
    return TOMBSTONE if entry.deleted else token(entry.val)
