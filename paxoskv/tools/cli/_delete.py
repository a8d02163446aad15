"""``paxoskv delete``: delete one key, or all keys with a prefix."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Final

import click

from paxoskv._base.gateway_keys import RESERVED, is_reserved
from paxoskv._base.progress import ProgressTimer
from paxoskv.client.features.deletion import Deletion
from paxoskv.entry import Entry
from paxoskv.errors import Denied, NoSpace
from paxoskv.kv import KV
from paxoskv.locks import is_queue
from paxoskv.tools.transfer.holders import holder_of

from ._client import ClientOptions, with_client
from ._output import count, note, show_deleted, show_entry, show_nothing, warn
from ._params import JSON_OPTION, KEY, PREFIX

_BATCH_KEYS: Final = 1000  # how many keys are deleted concurrently


@click.command()
@click.argument("key", type=KEY, required=False)
@click.option(
    "--prefix",
    "prefixes",
    type=PREFIX,
    multiple=True,  # or click would silently ignore all but the last
    help="Delete all keys that begin with PREFIX, instead of KEY. Not atomic.",
)
@click.option("--dry-run", is_flag=True, help="With --prefix: name the keys, and delete nothing.")
@with_client
@JSON_OPTION
def delete(
    key: str | None, prefixes: tuple[str, ...], dry_run: bool, client: ClientOptions, as_json: bool
) -> None:
    """Delete a key, or all keys with a prefix.

    Writes a tombstone as the next version of KEY. If KEY has no value, does nothing.

    With --prefix, deletes the keys in batches and prints how many were deleted. Readers may see a
    partial result, and keys written meanwhile may remain. If it is interrupted, run it again.
    Held locks are deleted too, each with a warning. The gateway's sessions and tokens remain.
    It exits with 4 before its tombstones fill a disk: then compact, purge, and run it again.
    """
    if len(prefixes) + (key is not None) != 1:
        raise click.UsageError("give either KEY or one --prefix")
    if key is None:
        (prefix,) = prefixes
        if not prefix:  # most likely an unset shell variable
            raise click.UsageError("the prefix is empty, which would delete every key")
        action = _preview if dry_run else delete_prefix
        deleted = client.call(lambda kv: action(kv, prefix))
        show_deleted(prefix, deleted, as_json, dry_run=dry_run)
        if not deleted and (wildcard := re.search(r"[*?]", prefix)):
            warn(f"no key begins with {prefix!r}; in a prefix, {wildcard[0]} is not a wildcard")
    elif dry_run:
        raise click.UsageError("--dry-run needs --prefix; to look at one key, use `paxoskv get`")
    elif entry := client.call(lambda kv: kv.delete(key)):
        show_entry(entry, as_json)
    else:
        show_nothing(key, None)


async def delete_prefix(kv: KV, prefix: str) -> int:
    """Delete the keys with a prefix, report progress on standard error, and return their number."""
    deletion = _ForcedDeletion(kv, prefix)
    try:
        return await deletion.run(_Deletable(kv, prefix), _BATCH_KEYS)
    except (Denied, NoSpace):
        raise  # running it again would not help
    except BaseException:
        deleted = count(deletion.count, "key")
        note(f"stopped after deleting at least {deleted}; run it again to finish")
        raise


class _ForcedDeletion(Deletion):
    """Deletes held keys too, each with a warning, and reports its progress."""

    def __init__(self, kv: KV, prefix: str) -> None:
        super().__init__(kv._client, prefix, is_queue)
        self._progress = ProgressTimer()
        self._named: set[tuple[str, str]] = set()  # the keys and holders of this batch's warnings

    def should_reread(self, entry: Entry) -> bool:
        return holder_of(entry) is not None  # the warning must name the current holder

    def should_delete(self, entry: Entry) -> bool:
        # Warn before the write, which may take effect even if the command is interrupted.
        holder = holder_of(entry)
        if holder and (entry.key, holder) not in self._named:
            self._named.add((entry.key, holder))
            warn(f"deleting {entry.key!r}, a lock held by {holder}; others can now take it too")
        return True

    def on_progress(self, key: str) -> None:
        self._named.clear()
        if self._progress.should_report():
            note(f"deleted {count(self.count, 'key')} so far, up to {key!r}")


async def _preview(kv: KV, prefix: str) -> int:
    """Name the keys that :func:`delete_prefix` would delete, and return their number."""
    found = 0
    async for entry in _Deletable(kv, prefix):
        found += 1
        holder = holder_of(entry)
        note(f"would delete {entry.key!r}" + (f", a lock held by {holder}" if holder else ""))
    return found


class _Deletable(AsyncIterator[Entry]):
    """Scans a prefix without the gateway's own keys, and says once that it leaves them out."""

    def __init__(self, kv: KV, prefix: str) -> None:
        self._entries = kv.scan(prefix)
        self._has_noted = False

    async def __anext__(self) -> Entry:
        while is_reserved((entry := await anext(self._entries)).key):
            if not self._has_noted:
                note(f"the gateway's sessions and tokens, under {RESERVED!r}, are left alone")
            self._has_noted = True
        return entry
