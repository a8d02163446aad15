"""What the operations of a transaction do. They run in order, on a *draft* of their keys.

Nothing here does I/O. The texts of the errors are those of Consul, because Vault matches one.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from paxoskv._base.gateway_keys import Content

from ._keys import PYTHON_LOCK, KeyOperations, Version
from ._sessions import Session

GETS: Final = "get", "get-or-empty"
READS: Final = *GETS, "check-index", "check-not-exists", "check-session"
WRITES: Final = "set", "cas", "delete", "delete-cas", "lock", "unlock"

_RESULT_BYTES: Final = 200  # without the key and the value


class Operation(NamedTuple):
    """One operation of a request. ``cas`` is its ``Index``, and ``session`` an id or ""."""

    verb: str
    key: str
    value: bytes
    flags: int
    cas: int
    session: str


class Draft:
    """The keys as the operations so far have left them.

    Args:
        keys: compares and shows indexes.
        found: the version of each key. Its holder lives, and a former holder's delay still runs.
        own_session: returns a living session, or None. It raises for that of another token.

    Attributes:
        written: the new content of each key. It counts only if there are no errors.
        errors: the number of each operation that has failed, with the reason.
    """

    def __init__(
        self,
        keys: KeyOperations,
        found: dict[str, Version],
        own_session: Callable[[str], Session | None] = lambda _: None,
    ) -> None:
        self.written: dict[str, Content] = {}
        self.errors: dict[int, str] = {}
        self._keys, self._versions, self._own_session = keys, found, own_session
        self._shown: list[tuple[Operation, Version, bool]] = []  # True: it was written before

    def run(self, operations: Iterable[Operation]) -> dict[str, Content]:
        """Return what to write. As in Consul, all operations run, even after one has failed."""
        delayed: dict[int, str] = {}
        for number, each in enumerate(operations):
            key, version = each.key, self._versions[each.key]
            if each.verb == "lock" and version.content.former:
                delayed[number] = f"failed to lock key {quoted(key)} due to lock delay"
            new = self._apply(each, version, quoted(key))
            if isinstance(new, Content) and version.is_python_lock:
                new = f"failed to write key {quoted(key)}: {PYTHON_LOCK}"
            if isinstance(new, str):
                self.errors[number] = new
                continue
            if new is not None:
                # Without `stored`, no index matches this version.
                version = version._replace(content=new, leased=False, stored=None)
                self.written[key], self._versions[key] = new, version
            if version.exists or each.verb == "get-or-empty":
                self._shown.append((each, version, key in self.written))
        self.errors = delayed or self.errors  # Consul checks these first, and stops there
        return {} if self.errors else self.written

    @property
    def size(self) -> int:
        """About how many bytes the results take as JSON."""
        values = [now.content.value or b"" for each, now, _ in self._shown if each.verb in GETS]
        rest = sum(_RESULT_BYTES + len(each.key) for each, *_ in self._shown)
        return sum(map(len, values)) * 4 // 3 + rest

    def results(self, written_version: Callable[[str], int]) -> list[dict[str, Any]]:
        """Return the results in Consul's form, given the version that each written key has got."""
        results = []
        for (verb, key, *_), version, is_new in self._shown:
            ver = written_version(key) if is_new else version.ver
            shown = self._keys.show(key, version._replace(ver=ver))
            results.append({"KV": shown if verb in GETS else shown | {"Value": None}})
        return results

    def _apply(self, operation: Operation, old: Version, key: str) -> Content | str | None:
        """Return the key's new content, or why the operation fails; None: it writes nothing."""
        verb, _, value, flags, cas, id_ = operation
        is_stale = not self._keys.matches(cas, old)
        match verb:
            case "get" if not old.exists:
                return f"key {key} doesn't exist"
            case "check-index" | "check-session" if not old.exists:
                return f"failed to check {verb.removeprefix('check-')}, key {key} doesn't exist"
            case "check-not-exists" if old.exists:
                return f"key {key} exists"
            case "check-index" if is_stale:
                now = self._keys.index(old) if old.stored else "of this transaction"
                return f"failed index check for key {key}, current modify index {now} != {cas}"
            case "check-session" if old.content.session != id_:
                differ = f"{quoted(old.content.session)} != {quoted(id_)}"
                return f"failed session check for key {key}, current session {differ}"
            case "cas" if is_stale:
                return f"failed to set key {key}, index is stale"
            case "delete-cas" if is_stale and old.exists:
                return f"failed to delete key {key}, index is stale"
            case "set" | "cas":
                return old.after_put(value, flags)
            case "delete" | "delete-cas":
                return old.after_delete()
            case "lock" | "unlock" if not id_:
                return "missing session"
            case "lock":
                if (session := self._own_session(id_)) is None:
                    return f"invalid session {quoted(id_)}"
                taken = f"failed to lock key {key}, lock is already held"
                return old.after_acquire(value, flags, session) or taken
            case "unlock":
                self._own_session(id_)
                why = "lock isn't held, or is held by another session"
                return old.after_release(value, flags, id_) or f"failed to unlock key {key}, {why}"
        return None


def quoted(text: str) -> str:
    """Return a text in quotes, as Go prints it. Only control characters look different there."""
    return json.dumps(text, ensure_ascii=False)
