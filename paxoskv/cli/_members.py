"""``paxoskv join`` and ``paxoskv members``: make a newcomer, list and change the members."""

from __future__ import annotations

import logging
from pathlib import Path

import click

from ..identity import Address, Epoch
from ..kv import KV
from ..members import change_members, current_epoch
from ..storage.directory import init_newcomer
from ._client import Client, with_client
from ._output import show_members
from ._params import ADDRESS, ADDRESSES, JSON_OPTION, join_lists
from ._process import check_rocksdb


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("address", type=ADDRESS, metavar="HOST:PORT")
@with_client
def join(directory: Path, address: Address, client: Client) -> None:
    """Make the data directory of a newcomer to the cluster, which clients will find at HOST:PORT.

    This changes nothing in the cluster. Run `paxoskv serve` on DIRECTORY, and then make the
    newcomer a member with `paxoskv members --add HOST:PORT`.
    """

    async def look(kv: KV) -> tuple[bytes, Epoch, int]:
        epoch = await current_epoch(kv._client)
        return kv._client.cluster.id, epoch, kv._client.cluster.token_base

    check_rocksdb()
    cluster, epoch, token_base = client.call(look)
    try:
        init_newcomer(directory, address, cluster, epoch, token_base)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    click.echo(f"{directory.absolute()}  for the acceptor at {address}")
    remove = f" --remove {address}" if address in epoch.everybody.values() else ""
    click.echo(
        f"Next: run `paxoskv serve {directory}`, and `paxoskv members --add {address}{remove}`.",
        err=True,
    )


@click.command()
@click.option(
    "--add",
    type=ADDRESSES,
    callback=join_lists,
    multiple=True,
    metavar="HOST:PORT",
    help="Add the newcomer that runs there.",
)
@click.option(
    "--remove",
    type=ADDRESSES,
    callback=join_lists,
    multiple=True,
    metavar="HOST:PORT",
    help="Remove this member.",
)
@JSON_OPTION
@with_client
def members(
    add: tuple[Address, ...], remove: tuple[Address, ...], client: Client, as_json: bool
) -> None:
    """Print the members of the cluster, one per line; with --add or --remove, change them first.

    Both may be given several times, and make one change together. Clients go on meanwhile. If this
    is interrupted, run it again: it does only what is left to do.
    """
    if add or remove:
        logging.basicConfig(format="%(message)s", level=logging.INFO)
        epoch = client.call(lambda kv: change_members(kv._client, add, remove))
    else:
        epoch = client.call(lambda kv: current_epoch(kv._client))
    show_members(epoch, as_json)
