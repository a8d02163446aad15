"""``paxoskv purge``: forget deleted keys."""

from __future__ import annotations

import logging

import click

from .._base.naming import naming
from ..members import purging
from ._client import ClientOptions, with_client
from ._output import count
from ._params import PREFIX


@click.command()
@click.argument("prefix", type=PREFIX)
@click.option("--enable", is_flag=True, help="Enable purging for PREFIX, for good, and purge.")
@click.option("--dry-run", is_flag=True, help="Only count the keys, and change nothing.")
@with_client
def purge(prefix: str, enable: bool, dry_run: bool, client: ClientOptions) -> None:
    """Forget the deleted and expired keys with a prefix.

    Their old values go too. Live keys do not change, versions are never reused, and clients keep
    working. Run it from a timer. It may be killed or repeated at any time.

    The first run needs --enable, which only a restore undoes. From then on, an unused key with
    PREFIX reads as deleted, so `set KEY 0` fails there: use `create`. Releases before 0.6.0 can
    no longer run a member, `backup`, `compact` or `members`.

    Every member must be up, upgraded and filled; otherwise this exits with 4 after --timeout. It
    exits with 6 if the prefix is refused, or the certificate is limited.
    """
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    with naming(f"purge {prefix!r}"):
        keys = client.operate(
            lambda own: purging.purge(own, prefix, enable=enable, dry_run=dry_run)
        )
    click.echo(f"{'would purge' if dry_run else 'purged'} {count(keys, 'deleted key')}")
