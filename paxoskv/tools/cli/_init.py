"""``paxoskv init``: create the data directories of a new cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from paxoskv._base.identity import Address, parse_addresses, split_addresses
from paxoskv.member.storage.creation import init_cluster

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
    """Create the data directories of a new cluster.

    Creates DIRECTORY/1, DIRECTORY/2, and so on, one for each HOST:PORT, which is the address that
    the member advertises to clients. Copy each directory to its machine and run `paxoskv serve`
    on it there. Three members tolerate one failure, five tolerate two. `paxoskv join` creates
    additional ones later.

    Run this once for the whole cluster, never at each start. Do not keep the output as a spare: a
    member that starts from it a second time has forgotten its votes, and is refused.
    """
    check_directory_comes_first(directory)
    check_rocksdb()
    try:
        paths = init_cluster(directory, addresses)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    show_directories(paths, addresses)


def check_directory_comes_first(directory: Path) -> None:
    """Raise a usage error if the DIRECTORY argument is an address."""
    try:
        parse_addresses(split_addresses(str(directory)))
    except ValueError:
        pass  # not an address, as expected
    else:
        raise click.UsageError(f"the directory comes first, and {directory} is an address")


def show_directories(paths: list[Path], addresses: tuple[Address, ...]) -> None:
    """Print the data directories of a new cluster, and what to do next."""
    for path, address in zip(paths, addresses, strict=True):
        click.echo(f"{path}  for the acceptor at {address}")
    click.echo("Next: run `paxoskv serve DIRECTORY` on each of them.", err=True)
