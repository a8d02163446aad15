"""``paxoskv init``: create the data directories of a new cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from ..identity import Address, parse_addresses, split_addresses
from ..storage.directory import init_cluster
from ._params import ADDRESSES, join_lists
from ._process import check_rocksdb

MEMBERS_ARGUMENT: Final = click.argument(
    "addresses",
    type=ADDRESSES,
    callback=join_lists,
    nargs=-1,
    required=True,
    metavar="HOST:PORT...",
)
"""The addresses of the members of a new cluster."""


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@MEMBERS_ARGUMENT
def init(directory: Path, addresses: tuple[Address, ...]) -> None:
    """Make a new cluster with an acceptor at each HOST:PORT.

    It makes DIRECTORY/1, DIRECTORY/2, and so on, one data directory for each acceptor.
    Copy each to the machine of its acceptor and run `paxoskv serve` on it there. Clients
    will look for the acceptors at these addresses. `paxoskv join` makes further ones. Three
    acceptors go on working when one fails, five when two fail.
    """
    check_directory_comes_first(directory)
    check_rocksdb()
    try:
        paths = init_cluster(directory, addresses)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    show_directories(paths, addresses)


def check_directory_comes_first(directory: Path) -> None:
    """Raise a usage error if an address stands in the place of the directory."""
    try:
        parse_addresses(split_addresses(str(directory)))
    except ValueError:
        pass  # as it should be
    else:
        raise click.UsageError(f"the directory comes first, and {directory} is an address")


def show_directories(paths: list[Path], addresses: tuple[Address, ...]) -> None:
    """Print the data directories of a new cluster, and what to do next."""
    for path, address in zip(paths, addresses, strict=True):
        click.echo(f"{path}  for the acceptor at {address}")
    click.echo("Next: run `paxoskv serve DIRECTORY` on each of them.", err=True)
