"""The commands of a client. Each makes one call of the library."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import wraps
from itertools import count
from pathlib import Path
from ssl import SSLContext
from typing import Any, Final, NamedTuple, TypeVar

import click
import trio

from ..entry import Entry
from ..identity import Address
from ..kv import KV, open_kv
from ..limits import DEFAULT_TIMEOUT
from ..status import cluster_status
from ..wire.tls import client_context
from ._exits import EXIT_NOTHING, EXIT_UNAVAILABLE
from ._output import show_entry, show_key, show_nothing, show_raw, show_status, warn
from ._params import (
    ADDRESSES,
    JSON_OPTION,
    KEY,
    LIMIT,
    PREFIX,
    TIMEOUT,
    TTL,
    VERSION,
    certificate_options,
    certificates,
    join_lists,
    last_only,
)
from ._values import WithValue, with_value

_ResultT = TypeVar("_ResultT")

_TTL_OPTION: Final = click.option(
    "--ttl",
    type=TTL,
    metavar="SECONDS",
    help="Delete the value after this time, unless a newer version is written.",
)


class Client(NamedTuple):
    """A client, as the options of the command describe it."""

    cluster: list[str]
    timeout: float
    ssl_context: SSLContext | None

    def open(self) -> AbstractAsyncContextManager[KV]:
        """Open the client for the time of a block."""
        return open_kv(self.cluster, timeout=self.timeout, ssl_context=self.ssl_context)

    def call(self, operation: Callable[[KV], Awaitable[_ResultT]]) -> _ResultT:
        """Open the client, perform one operation, and close it."""

        async def run() -> _ResultT:
            async with self.open() as kv:
                return await operation(kv)

        return trio.run(run)


def _with_client(function: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command that prints something a client, and the options of all such commands."""
    return with_client(JSON_OPTION(function))


def with_client(function: Callable[..., Any], *, required: bool = True) -> Callable[..., Any]:
    """Give a command a client, and the options that all commands of a client have.

    Unless they are ``required``, the client may have no addresses.
    """

    @wraps(function)
    def command(
        cluster: tuple[Address, ...],
        timeout: float,
        ca_file: Path | None,
        cert_file: Path | None,
        key_file: Path | None,
        **others: Any,
    ) -> Any:
        context = certificates(client_context, ca_file, cert_file, key_file)
        return function(client=Client([*map(str, cluster)], timeout, context), **others)

    for option in (
        certificate_options(variables=True),
        click.option(
            "--timeout",
            type=TIMEOUT,
            default=DEFAULT_TIMEOUT,
            show_default=True,
            metavar="SECONDS",
            help="How long to wait for the acceptors.",
        ),
        click.option(
            "--cluster",
            type=ADDRESSES,
            multiple=True,
            callback=join_lists,
            envvar="PAXOSKV_CLUSTER",
            show_envvar=True,
            required=required,
            metavar="HOST:PORT,...",
            help="Acceptors of the cluster; one is enough, the others are learned from it.",
        ),
    ):
        command = option(command)
    return command


@click.command("set", cls=WithValue)
@click.argument("key", type=KEY)
@click.argument("ver", type=VERSION)
@with_value
@_TTL_OPTION
@click.option("--exclusive", is_flag=True, help="Exit with 3 also if an equal value is there.")
@_with_client
def set_(
    key: str,
    ver: int,
    value: Any,
    ttl: float | None,
    exclusive: bool,
    client: Client,
    as_json: bool,
) -> None:
    """Write version VER of KEY; exit with 3 if it holds another value.

    VALUE is read as JSON if it is JSON, else as a string. Writing the same value again succeeds,
    whoever wrote it first. With --exclusive, only one call succeeds: a compare-and-set.
    """
    entry = client.call(lambda kv: kv.set(key, ver, value, ttl=ttl, exclusive=exclusive))
    show_entry(entry, as_json)


@click.command(cls=WithValue)
@click.argument("key", type=KEY)
@click.argument("ver", type=VERSION)
@with_value
@_TTL_OPTION
@_with_client
def propose(
    key: str, ver: int, value: Any, ttl: float | None, client: Client, as_json: bool
) -> None:
    """Propose VALUE for version VER of KEY, and print what that version holds in the end.

    VALUE is read as JSON if it is JSON, else as a string.
    """
    show_entry(client.call(lambda kv: kv.propose(key, ver, value, ttl=ttl)), as_json)


@click.command()
@click.argument("key", type=KEY)
@click.option("--ver", type=VERSION, metavar="VER", help="The version to read; else the latest.")
@click.option("--raw", is_flag=True, help="Print the value alone: bytes and text to the letter.")
@_with_client
def get(key: str, ver: int | None, raw: bool, client: Client, as_json: bool) -> int:
    """Print the latest version of KEY, or version --ver; exit with 1 if there is nothing.

    With --raw, a value that is neither text nor bytes is printed as JSON. No newline follows.
    """
    if raw and as_json:
        raise click.UsageError("give --raw or --json, not both")
    entry: Entry | None = client.call(lambda kv: kv.get(key, ver))
    if entry is None or (raw and entry.deleted):
        show_nothing(key, ver if entry is None else None)
        return EXIT_NOTHING
    show_raw(entry.val) if raw else show_entry(entry, as_json)
    return 0


@click.command(cls=WithValue)
@click.argument("key", type=KEY)
@with_value
@_TTL_OPTION
@_with_client
def put(key: str, value: Any, ttl: float | None, client: Client, as_json: bool) -> None:
    """Write VALUE as the next version of KEY, after the latest.

    VALUE is read as JSON if it is JSON, else as a string.
    """
    show_entry(client.call(lambda kv: kv.put(key, value, ttl=ttl)), as_json)


@click.command()
@click.argument("key", type=KEY)
@_with_client
def history(key: str, client: Client, as_json: bool) -> int:
    """Print the versions of KEY that are kept, oldest first; exit with 1 if there are none."""
    entries = client.call(lambda kv: kv.history(key))
    for entry in entries:
        show_entry(entry, as_json)
    if not entries:
        show_nothing(key, None)
    return 0 if entries else EXIT_NOTHING


@click.command()
@click.argument("prefix", type=PREFIX, default="")
@click.option("--after", type=PREFIX, metavar="KEY", help="Begin after this key.")
@click.option("--limit", type=LIMIT, metavar="N", help="Print at most so many.")
@click.option("--keys-only", is_flag=True, help="Print only the keys, as plain text unless --json.")
@_with_client
def scan(
    prefix: str,
    after: str | None,
    limit: int | None,
    keys_only: bool,
    client: Client,
    as_json: bool,
) -> None:
    """Print the latest entries of the keys that begin with PREFIX, in key order.

    The keys are read page by page, and each page may take as long as --timeout says.
    """

    async def show_all(kv: KV) -> None:
        async for entry in kv.scan(prefix, limit=limit, after=after):
            if keys_only:
                show_key(entry.key, as_json)
            else:
                show_entry(entry, as_json)

    client.call(show_all)


@click.command()
@click.argument("key", type=KEY, required=False)
@click.option(
    "--prefix",
    type=PREFIX,
    multiple=True,
    callback=last_only,
    help="Watch all keys that begin with this, in place of KEY.",
)
@click.option("--after", type=VERSION, metavar="VER", help="Leave out versions up to this one.")
@click.option("--limit", type=LIMIT, metavar="N", help="End after so many.")
@_with_client
def watch(
    key: str | None,
    prefix: str | None,
    after: int | None,
    limit: int | None,
    client: Client,
    as_json: bool,
) -> None:
    """Print the latest version of KEY, and then each newer one, until interrupted.

    If several are written at once, only the last of them may be printed. If no quorum answers for
    as long as --timeout says, this exits with 4.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give either KEY or --prefix")
    if prefix is not None and after is not None:
        raise click.UsageError("--after is for a single KEY")

    async def show_all(kv: KV) -> None:
        entries = kv.watch_prefix(prefix or "") if key is None else kv.watch(key, after)
        for _ in count() if limit is None else range(limit):
            show_entry(await anext(entries), as_json)

    client.call(show_all)


@click.command()
@click.option("--all", "needs_all", is_flag=True, help="Exit with 4 unless every member answers.")
@_with_client
def status(needs_all: bool, client: Client, as_json: bool) -> int:
    """Print the state of each acceptor, one per line; exit with 4 if fewer than a quorum answer."""
    found = trio.run(cluster_status, *client)
    show_status(found, as_json)
    down = [each.address for each in found.acceptors if each.problem]
    if needs_all and down:
        warn(f"not every member is up: no answer from {', '.join(down)}")
        return EXIT_UNAVAILABLE
    return 0 if found.available else EXIT_UNAVAILABLE
