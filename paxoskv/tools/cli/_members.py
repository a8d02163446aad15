"""``paxoskv join`` and ``paxoskv members``: create a new acceptor; list or change members."""

from __future__ import annotations

import logging
from pathlib import Path

import click

from paxoskv._base.identity import Address, Epoch
from paxoskv.client.admin import change_members, current_epoch, warn_if_few
from paxoskv.client.client import Client
from paxoskv.member.storage.creation import init_newcomer

from ._client import ClientOptions, with_client
from ._output import show_members, warn
from ._params import ADDRESS, ADDRESSES, JSON_OPTION, join_lists
from ._process import check_rocksdb


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("address", type=ADDRESS, metavar="HOST:PORT")
@with_client
def join(directory: Path, address: Address, client: ClientOptions) -> None:
    """Create the data directory of an additional member.

    HOST:PORT is the address that it will advertise to clients. This does not change the cluster.
    Run `paxoskv serve` on DIRECTORY, with its own full certificate in --cert and --key, and the
    same --ca and --client-ca as the other members. Then add the member with
    `paxoskv members --add HOST:PORT`. To replace a member, also name it with --remove; its address
    may be the same.
    """

    async def describe_cluster(each: Client) -> tuple[bytes, Epoch, int]:
        epoch = await current_epoch(each)
        return each.cluster.id, epoch, each.cluster.token_base

    check_rocksdb()
    cluster, epoch, token_base = client.operate(describe_cluster)
    try:
        init_newcomer(directory, address, cluster, epoch, token_base)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    click.echo(f"{directory.absolute()}  for the acceptor at {address}")
    remove = f" --remove {address}" if address in epoch.all_members.values() else ""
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
    help="Add the member that runs at this address, from `paxoskv start` or `paxoskv join`.",
)
@click.option(
    "--remove",
    type=ADDRESSES,
    callback=join_lists,
    multiple=True,
    metavar="HOST:PORT",
    help="Remove the member at this address, running or not. Its data directory can never serve "
    "again, but you may add the same address with an empty directory.",
)
@JSON_OPTION
@with_client
def members(
    add: tuple[Address, ...], remove: tuple[Address, ...], client: ClientOptions, as_json: bool
) -> None:
    """List the members of the cluster, or add and remove some.

    --add and --remove may be repeated, and form a single reconfiguration, during which clients keep
    working. If it is interrupted, run the same command again: it resumes. The resulting members are
    printed, one per line.
    """
    if add or remove:
        logging.basicConfig(format="%(message)s", level=logging.INFO)
        epoch = client.operate(lambda each: change_members(each, add, remove))
        warn_if_few(epoch, warn)
    else:
        epoch = client.operate(current_epoch)
    show_members(epoch, as_json)
