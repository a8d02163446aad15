"""``paxoskv compact``: drop old versions, and free their disk space."""

from __future__ import annotations

import logging

import click

from ..errors import Unavailable
from ._client import ClientOptions, with_client
from ._params import PREFIX


@click.command()
@click.argument("prefix", type=PREFIX, default="")
@with_client
def compact(prefix: str, client: ClientOptions) -> None:
    """Drop old versions, and free their disk space.

    Retains only the latest version of each key that begins with PREFIX, or its tombstone if it is
    deleted. Clients keep working. Progress is printed on standard error.

    Exits with 4 if a member is down. The others are compacted: run it again when all are up.
    """
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    if missed := client.call(lambda kv: kv.compact(prefix)):
        raise Unavailable(
            f"compaction is incomplete: old versions may remain on {', '.join(missed)}, which did "
            "not respond; run this command again when `paxoskv status --all` succeeds"
        )
