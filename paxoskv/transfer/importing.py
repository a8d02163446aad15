"""Writes checked keys to a running cluster.

Each key is one read-modify-write. So the decision to replace a value is made on the very version
that the write follows, and a lock that is taken during the import is never overwritten.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from enum import StrEnum
from typing import Final, NamedTuple

from .._base.progress import ProgressTimer
from .._base.tasks import map_concurrently
from ..backup.table import Table
from ..client.client import NOTHING, Computed
from ..entry import Entry
from ..errors import Compacted, Unavailable
from ..gateway import stored
from ..kv import KV
from ..leases import alike, leased
from ..limits import MIB
from ..paxos.operation import VALUE, VERSION, Known
from ..values import encode_value, to_entry
from .holders import holder_of, lock_owner

MAX_ATTEMPTS: Final = 3
"""How often the write of one key may time out and turn out not to be chosen."""

_BATCH_KEYS: Final = 512  # how many keys are written concurrently
_BATCH_BYTES: Final = 1 * MIB  # a batch ends with the value that reaches this size


class Outcome(StrEnum):
    """What an import does with a key."""

    CREATED = "created"
    """The key had no value, and is written."""

    REPLACED = "replaced"
    """The key had another value, and is written."""

    UNCHANGED = "unchanged"
    """The key has an equal value, with an equal ttl."""

    SKIPPED = "skipped"
    """The key must not be written."""


class _Decision(NamedTuple):
    outcome: Outcome
    value: Computed = NOTHING
    reason: str = ""  # why the key is skipped


class Importer:
    """One import.

    Args:
        report: is called with each note for the operator: progress, and every key that is skipped.
        missing: whether to write only keys that have no value.
        dry_run: whether to decide and count without writing.

    Attributes:
        counts: how many keys have had each outcome so far.
    """

    def __init__(
        self, report: Callable[[str], object], *, missing: bool = False, dry_run: bool = False
    ) -> None:
        self.counts: Counter[Outcome] = Counter()
        self._report = report
        self._missing = missing
        self._dry_run = dry_run

    async def run(self, kv: KV, table: Table) -> None:
        """Import the keys of a table.

        If this fails or is cancelled, keys that are not counted may have been written too.

        Raises:
            Unavailable: there is no quorum. Other errors are those of any call.
        """
        progress, total = ProgressTimer(), len(table)
        for batch in _batches(table.values()):
            await map_concurrently(lambda each: self._import_key(kv, *each), batch)
            if progress.should_report():
                self._report(f"done with {self.counts.total()} of {total} keys")

    async def _import_key(self, kv: KV, key: str, value: bytes) -> None:
        new = to_entry(key, 0, value)
        if reason := _why_not_data(new):
            decision = _Decision(Outcome.SKIPPED, reason=reason)
        elif self._dry_run:
            decision = self._decide(new, await kv._client.get(key))
        else:
            decision = await self._write(kv, new)
        self.counts[decision.outcome] += 1
        if decision.reason:
            self._report(f"skipped {key!r}: {decision.reason}")
        elif self._dry_run and decision.outcome is Outcome.REPLACED:
            self._report(f"would replace {key!r}")

    async def _write(self, kv: KV, new: Entry) -> _Decision:
        decision = None

        def compute(latest: Known | None) -> Computed:
            nonlocal decision
            decision = self._decide(new, latest)
            return decision.value

        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                await kv._client.append("import", new.key, compute)
                break
            except Unavailable as error:
                try:
                    if await kv.settle(error):
                        break
                except Compacted:
                    return _Decision(Outcome.SKIPPED, reason="others have written it meanwhile")
                if error.maybe is None or attempt == MAX_ATTEMPTS:
                    raise
        assert decision is not None, "a write is computed before it is sent"
        return decision

    def _decide(self, new: Entry, latest: Known | None) -> _Decision:
        """Decide what to do with a key, given its latest version."""
        if latest is None or latest[VALUE] is None:
            return _Decision(Outcome.CREATED, _encode(new, None))
        old = to_entry(new.key, latest[VERSION], latest[VALUE])
        if holder := holder_of(old):
            return _Decision(Outcome.SKIPPED, reason=f"it is a lock, held by {holder}")
        value = _encode(new, stored.to_item(old.val))
        if alike(value, latest[VALUE]):
            return _Decision(Outcome.UNCHANGED)
        if old.ttl is not None:
            return _Decision(Outcome.SKIPPED, reason="it has another value with a TTL")
        if self._missing:
            return _Decision(Outcome.SKIPPED, reason="it has another value")
        return _Decision(Outcome.REPLACED, value)


def _why_not_data(new: Entry) -> str | None:
    """Return why an entry is never imported. The output of ``scan`` can have such entries."""
    if stored.is_reserved(new.key):
        return "it belongs to the gateway"
    if lock_owner(new) is not None or stored.is_hidden(new.val):
        return "its value in the file is a lock"
    return None


def _encode(new: Entry, old: stored.Item | None) -> bytes:
    """Encode a value with a new lease. What the gateway knows of locks comes from the old one."""
    val = new.val
    if item := stored.to_item(val):
        val = replace(old or stored.Item(), value=item.value, flags=item.flags).to_value()
    return leased(encode_value(val), new.ttl)


def _batches(entries: Iterable[tuple[str, int, bytes]]) -> Iterator[list[tuple[str, bytes]]]:
    batch: list[tuple[str, bytes]] = []
    size = 0
    for key, _, value in entries:
        batch.append((key, value))
        size += len(value)
        if len(batch) == _BATCH_KEYS or size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    yield batch
