"""``paxoskv delete``: delete one key, or all keys with a prefix."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import click

from .._base.progress import ProgressTimer
from .._base.tasks import map_concurrently
from ..errors import Compacted, Unavailable, VersionTaken
from ..kv import KV
from ..limits import MAX_VERSION
from ._client import ClientOptions, with_client
from ._output import count, note, show_deleted, show_entry, show_nothing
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
@with_client
@JSON_OPTION
def delete(
    key: str | None, prefixes: tuple[str, ...], client: ClientOptions, as_json: bool
) -> None:
    """Delete a key, or all keys with a prefix.

    Writes a tombstone as the next version of KEY. If KEY has no value, does nothing.

    With --prefix, deletes the keys in batches and prints how many were deleted. Readers may see a
    partial result, and keys written meanwhile may remain. If it is interrupted, run it again.
    """
    if len(prefixes) + (key is not None) != 1:
        raise click.UsageError("give either KEY or one --prefix")
    if key is None:
        (prefix,) = prefixes
        if not prefix:  # most likely an unset shell variable
            raise click.UsageError("the prefix is empty, which would delete every key")
        show_deleted(prefix, client.call(lambda kv: delete_prefix(kv, prefix)), as_json)
    elif entry := client.call(lambda kv: kv.delete(key)):
        show_entry(entry, as_json)
    else:
        show_nothing(key, None)


async def delete_prefix(kv: KV, prefix: str) -> int:
    """Delete the keys with a prefix, report progress on standard error, and return their number."""
    deleted = 0

    async def delete_one(scanned: tuple[str, int]) -> None:
        nonlocal deleted
        if await _delete_after(kv, *scanned):
            deleted += 1

    progress = ProgressTimer()
    batch: list[tuple[str, int]] = []  # not entries: their values may be large
    try:
        async for entry in kv.scan(prefix):
            batch.append((entry.key, entry.ver))
            if len(batch) < _BATCH_KEYS:
                continue
            await map_concurrently(delete_one, batch)
            batch.clear()
            if progress.should_report():
                note(f"deleted {count(deleted, 'key')} so far, up to {entry.key!r}")
        await map_concurrently(delete_one, batch)
    except BaseException as error:
        note(f"stopped after deleting at least {count(deleted, 'key')}; run it again to finish")
        if isinstance(error, Unavailable):  # the outcome for one key of many is of no interest
            raise Unavailable(error.reason) from None
        raise
    return deleted


async def _delete_after(kv: KV, key: str, ver: int) -> bool:
    """Delete a key whose latest version was ``ver``, and return whether this call did so."""
    if ver < MAX_VERSION:
        # Naming the version saves reading the value again.
        with suppress(VersionTaken, Compacted):  # it was written since the scan
            return await kv.delete(key, ver + 1) is not None
    return await kv.delete(key) is not None
