"""Writes checked keys to a running cluster.

A client may lock a key while the import runs, and the import must not overwrite that lock. So each
key is written by compare-and-set: if the key has changed since the import looked at it, the write
fails, and the import decides again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from enum import StrEnum
from typing import Final, NamedTuple

from paxoskv._base import gateway_keys
from paxoskv._base.progress import ProgressTimer
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import NOTHING, Client, Computed
from paxoskv.entry import Entry
from paxoskv.errors import NoSpace, Unavailable
from paxoskv.intents import RECORD, is_record_key
from paxoskv.leases import bare, lease_of, leased
from paxoskv.limits import MIB
from paxoskv.member.backup.table import Table
from paxoskv.paxos.operation import PROPOSER, VALUE, VERSION, Known
from paxoskv.values import alike, decode_valid, encode_value, to_entry

from .holders import holder_of, lock_owner

MAX_ATTEMPTS: Final = 3
"""How often the write of one key is attempted while its outcome is unknown."""

_BATCH_KEYS: Final = 512  # how many keys are written concurrently
_BATCH_BYTES: Final = 1 * MIB  # a batch ends with the value that reaches this size


class KeyOutcome(StrEnum):
    """What an import does with a key."""

    CREATED = "created"
    """The key had no value, and is written."""

    REPLACED = "replaced"
    """The key had another value, and is written."""

    UNCHANGED = "unchanged"
    """The key has an equal value, with an equal ttl. With ``missing``, the ttls may differ."""

    SKIPPED = "skipped"
    """The key must not be written."""


class _Decision(NamedTuple):
    outcome: KeyOutcome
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
        self.counts: Counter[KeyOutcome] = Counter()
        self._report = report
        self._missing = missing
        self._dry_run = dry_run

    async def run(self, client: Client, table: Table) -> None:
        """Import the keys of a table.

        If this fails or is cancelled, keys that are not counted may have been written too.

        Raises:
            Unavailable: there is no quorum. Other errors are those of any call.
        """
        progress, total = ProgressTimer(), len(table)
        for batch in _batches(table.values()):
            await map_concurrently(lambda each: self._import_key(client, *each), batch)
            if progress.should_report():
                self._report(f"done with {self.counts.total()} of {total} keys")

    async def _import_key(self, client: Client, key: str, value: bytes) -> None:
        if reason := _why_not_data(key, value):
            decision = _Decision(KeyOutcome.SKIPPED, reason=reason)
        elif self._dry_run:
            decision = self._decide(key, value, await client.get(key))
        else:
            decision = await self._write(client, key, value)
        self.counts[decision.outcome] += 1
        if decision.reason:
            self._report(f"skipped {key!r}: {decision.reason}")
        elif self._dry_run and decision.outcome is KeyOutcome.REPLACED:
            self._report(f"would replace {key!r}")

    async def _write(self, client: Client, key: str, value: bytes) -> _Decision:
        """Decide and write. After an unknown outcome, decide again, as a second import would."""
        decision: _Decision | None = None
        unknown: _Decision | None = None  # the last write whose outcome is unknown
        earlier: Unavailable | None = None  # its error

        def compute(latest: Known | None) -> Computed:
            nonlocal decision
            if unknown and latest is not None and latest[PROPOSER] == client.cluster.me:
                decision = unknown  # that write has taken effect
                return NOTHING
            decision = self._decide(key, value, latest)
            return decision.value

        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                # With `blind`, the client guesses that the key is new, and skips its lookup, for as
                # long as such guesses turn out right. A wrong guess is as harmless as a stale
                # cache: `compute` then runs again with the latest version.
                await client.append("import", key, compute, blind=attempt == 1)
                break
            except Unavailable as error:
                if earlier and isinstance(error, NoSpace):  # the earlier write may take effect
                    raise earlier from error
                if error.maybe is None or attempt == MAX_ATTEMPTS:
                    raise
                unknown, earlier = decision, error
        assert decision is not None, "a write is computed before it is sent"
        return decision

    def _decide(self, key: str, value: bytes, latest: Known | None) -> _Decision:
        """Decide what to do with a key, given its encoded value and its latest version."""
        if latest is None or latest[VALUE] is None:
            return _Decision(KeyOutcome.CREATED, value)
        if alike(value, latest[VALUE]):
            return _Decision(KeyOutcome.UNCHANGED)
        old = to_entry(key, latest[VERSION], latest[VALUE])
        if holder := holder_of(old):
            return _Decision(KeyOutcome.SKIPPED, reason=f"it is a lock, held by {holder}")
        value = _with_lock_history(value, old)
        if alike(value, latest[VALUE]):
            return _Decision(KeyOutcome.UNCHANGED)
        if old.ttl is not None:
            if not alike(bare(value), bare(latest[VALUE])):
                return _Decision(KeyOutcome.SKIPPED, reason="it has another value with a TTL")
            # The export of a backup has shorter TTLs, so this is usual when a deletion is undone.
            if self._missing:
                return _Decision(KeyOutcome.UNCHANGED)
            return _Decision(KeyOutcome.SKIPPED, reason="it has an equal value with another TTL")
        if self._missing:
            return _Decision(KeyOutcome.SKIPPED, reason="it has another value")
        return _Decision(KeyOutcome.REPLACED, value)


def _why_not_data(key: str, value: bytes) -> str | None:
    """Return why a key must never be imported, or None.

    An export has no such keys, but the output of ``paxoskv scan`` can be imported too.
    """
    if gateway_keys.is_reserved(key):
        return "it belongs to the gateway"
    if is_record_key(key):
        return f"the keys that end with {RECORD} belong to transactions"
    if lease_of(value) is not None:
        new = to_entry(key, 0, value)
        if lock_owner(new) is not None or gateway_keys.is_hidden(new.val):
            return "its value in the file is a lock"
    return None


def _with_lock_history(value: bytes, old: Entry) -> bytes:
    """Keep the lock-delay and the count of acquisitions of a key, as the gateway's PUT does."""
    before = gateway_keys.to_content(old.val)
    if before is None or (new := gateway_keys.to_content(decode_valid(bare(value)))) is None:
        return value
    merged = replace(before, value=new.value, flags=new.flags)
    return leased(encode_value(merged.to_value()), None, value)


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
