"""``paxoskv init``: create the data directories of a new cluster."""

from __future__ import annotations

from pathlib import Path

import click

from ..identity import Address, parse_addresses, split_addresses
from ..storage.directory import init_cluster
from ._params import ADDRESSES, join_lists
from ._process import check_rocksdb


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument(
    "addresses",
    type=ADDRESSES,
    callback=join_lists,
    nargs=-1,
    required=True,
    metavar="HOST:PORT...",
)
def init(directory: Path, addresses: tuple[Address, ...]) -> None:
    """Make a new cluster with an acceptor at each HOST:PORT.

    It makes DIRECTORY/1, DIRECTORY/2, and so on, one data directory for each acceptor.
    Copy each to the machine of its acceptor and run `paxoskv serve` on it there. Clients
    will look for the acceptors at these addresses. `paxoskv join` makes further ones. Three
    acceptors go on working when one fails, five when two fail.
    """
    try:
        parse_addresses(split_addresses(str(directory)))
    except ValueError:
        pass  # as it should be
    else:
        raise click.UsageError(f"the directory comes first, and {directory} is an address")
    check_rocksdb()
    try:
        paths = init_cluster(directory, addresses)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    for path, address in zip(paths, addresses, strict=True):
        click.echo(f"{path}  for the acceptor at {address}")
    click.echo("Next: run `paxoskv serve DIRECTORY` on each of them.", err=True)
