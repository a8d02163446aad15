"""``paxoskv compact``: drop old versions, and free their disk space."""

from __future__ import annotations

import logging

import click

from paxoskv.client.admin import compaction
from paxoskv.errors import Unavailable

from ._client import ClientOptions, with_client
from ._params import nonempty_prefix


@click.command()
@click.argument("prefix", type=nonempty_prefix("give no PREFIX"), required=False)
@with_client
def compact(prefix: str | None, client: ClientOptions) -> None:
    """Drop old versions, and free their disk space.

    Retains only the latest version of each key that begins with PREFIX, or its tombstone if it is
    deleted. Without PREFIX, it compacts all keys. Clients keep working. Progress is printed on
    standard error.

    Exits with 4 if a member is down, or cannot free its space, as on a full disk. The other members
    are still compacted. Repair that member, and run the command again.
    """
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    missed = client.operate(lambda each: compaction.compact(each, prefix or ""))
    reasons = [f"{at} has not freed its space ({why})" for at, why in missed.items() if why]
    remedy = "when that is repaired" if reasons else "when `paxoskv status --all` succeeds"
    if down := [str(at) for at, why in missed.items() if why is None]:
        reasons.append(f"old versions may remain on {', '.join(down)}, which did not respond")
    if reasons:
        raise Unavailable(
            f"compaction is incomplete: {'; '.join(reasons)}; run this command again {remedy}"
        )
