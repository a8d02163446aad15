"""``paxoskv compact``: drop old versions, and free their disk space."""

from __future__ import annotations

import logging

import click

from ._client import Client, with_client
from ._params import PREFIX


@click.command()
@click.argument("prefix", type=PREFIX, default="")
@with_client
def compact(prefix: str, client: Client) -> None:
    """Drop old versions, and free their disk space.

    Retains only the latest version of each key that begins with PREFIX, or its tombstone if it is
    deleted. Clients keep working. Progress is printed on standard error, as are members that were
    down: run the command again when they are back.
    """
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    for address in client.call(lambda kv: kv.compact(prefix)):
        click.echo(f"{address} was away: run `paxoskv compact` again when it is back", err=True)
