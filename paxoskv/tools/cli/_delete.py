"""``paxoskv delete``: delete one key, or all keys with a prefix."""

from __future__ import annotations

import re
from typing import Final

import click

from paxoskv._base.progress import ProgressTimer
from paxoskv.client.features.deletion import Deletion
from paxoskv.errors import Denied, NoSpace
from paxoskv.kv import KV
from paxoskv.locks import is_protected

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
    Locks, permits, kept values, keys that a session holds and the gateway's own keys remain.
    It exits with 4 before its tombstones fill a disk: then compact, purge, and run it again.
    """
    if len(prefixes) + (key is not None) != 1:
        raise click.UsageError("give either KEY or one --prefix")
    if key is None:
        (prefix,) = prefixes
        if not prefix:  # most likely an unset shell variable
            raise click.UsageError("the prefix is empty, which would delete every key")
        deleted, spared = client.call(lambda kv: delete_prefix(kv, prefix, dry_run=dry_run))
        show_deleted(prefix, deleted, as_json, dry_run=dry_run)
        if spared:
            note(
                f"{'would leave' if dry_run else 'left'} {count(spared, 'key')} that a running "
                "program or the gateway needs; to free a stuck lock, delete it by its name"
            )
        elif not deleted and (wildcard := re.search(r"[*?]", prefix)):
            warn(f"no key begins with {prefix!r}; in a prefix, {wildcard[0]} is not a wildcard")
    elif dry_run:
        raise click.UsageError("--dry-run needs --prefix; to look at one key, use `paxoskv get`")
    elif entry := client.call(lambda kv: kv.delete(key)):
        show_entry(entry, as_json)
    else:
        show_nothing(key, None)


async def delete_prefix(kv: KV, prefix: str, *, dry_run: bool = False) -> tuple[int, int]:
    """Delete or only name the keys with a prefix. Return their number, and how many stay."""
    deletion, progress, named = Deletion(kv._client, prefix, is_protected), ProgressTimer(), 0
    try:
        while not deletion.is_scanned:
            batch = await deletion.select(_BATCH_KEYS)
            if dry_run:
                named += len(batch)
                for each in batch:
                    note(f"would delete {each.key!r}")
                continue
            await deletion.delete(batch)
            if batch and not deletion.is_scanned and progress.should_report():
                note(f"deleted {count(deletion.count, 'key')} so far, up to {batch[-1].key!r}")
    except (Denied, NoSpace):
        raise  # running it again would not help
    except BaseException:
        if not dry_run:
            deleted = count(deletion.count, "key")
            note(f"stopped after deleting at least {deleted}; run it again to finish")
        raise
    return (named if dry_run else deletion.count), deletion.spared
