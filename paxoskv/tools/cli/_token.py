"""``paxoskv token``: the rights of a gateway's clients.

The gateway's modules are imported only when a command runs, so that no other pays for them.
"""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING

import click

from paxoskv._base.gateway_keys import RESERVED, is_reserved
from paxoskv._base.naming import naming
from paxoskv._base.rights import NO_RIGHTS, Rights
from paxoskv.kv import KV
from paxoskv.tools.gateway.limits import MAX_NAME_CHARACTERS

from ._client import ClientOptions, with_client
from ._exits import EXIT_NOT_FOUND
from ._output import count, note, warn
from ._params import JSON_OPTION, doubt_about, with_rights

if TYPE_CHECKING:
    from paxoskv.tools.gateway.tokens import Token


@click.group()
def token() -> None:
    """Add, list and revoke the tokens of the gateway's clients."""


def _check_name(_ctx: click.Context, _param: click.Parameter, name: str) -> str:
    if not (0 < len(name) <= MAX_NAME_CHARACTERS and name.isprintable() and name == name.strip()):
        raise click.BadParameter(
            f"a name has 1 to {MAX_NAME_CHARACTERS} printable characters, and no space at its ends"
        )
    return name


def _check_prefixes(option: str, prefixes: tuple[str, ...]) -> None:
    if any(map(is_reserved, prefixes)):
        raise click.BadParameter(
            f"the keys that begin with {RESERVED} are the gateway's own", param_hint=[option]
        )
    for prefix in prefixes:
        doubt = doubt_about(prefix, option)
        if prefix.startswith("/"):
            doubt = "begins with a slash, but the key at /v1/kv/a/b is a/b"
        if doubt:
            warn(f"{option} {prefix!r} {doubt}")


@token.command()
@click.argument("name", callback=_check_name)
@with_rights
@with_client
def add(name: str, rights: Rights, client: ClientOptions) -> None:
    """Make a token, and print its secret.

    The cluster keeps only a hash, so the secret cannot be shown again. A prefix is plain text:
    `app` also covers `apple`, so end it with a slash. A token that may write may also use sessions.

    Repeating a NAME adds another secret, which shares the sessions of the earlier ones. Unless you
    name rights, the new secret gets those of the newest one.
    """
    from paxoskv.tools.gateway.tokens import add_token

    _check_prefixes("--read", rights.read)
    _check_prefixes("--write", rights.write)

    async def run(kv: KV) -> str:
        if rights != NO_RIGHTS:
            return await add_token(kv, name, rights.read, rights.write)
        earlier = await _named(kv, name)
        if not earlier:
            raise click.UsageError("a new token needs --read PREFIX or --write PREFIX")
        return await add_token(kv, name, earlier[-1].read, earlier[-1].write)

    with naming("token add"):
        click.echo(client.call(run))


@token.command("list")
@JSON_OPTION
@with_client
def list_(as_json: bool, client: ClientOptions) -> None:
    """List the tokens, one line for each secret.

    The id of a token is the beginning of the SHA-256 of its secret.
    """
    from paxoskv.tools.gateway.tokens import list_tokens

    tokens = client.call(list_tokens)
    width = max((len(each.name) for each in tokens), default=0)
    for each in tokens:
        created = f"{each.created:%Y-%m-%dT%H:%M:%SZ}"
        rights = {"read": each.read, "write": each.write}
        if as_json or not sys.stdout.isatty():
            fields = {"name": each.name, "id": each.id, "created": created, **rights}
            click.echo(json.dumps(fields, separators=(",", ":")))
        else:
            shown = [f"{right} {prefix!r}" for right in rights for prefix in rights[right]]
            name = click.style(f"{each.name:{width}}", bold=True)
            click.echo(f"{name}  id {each.id}  {created}  {', '.join(shown)}")


@token.command()
@click.argument("name")
@click.option("--id", "id_", metavar="ID", help="Only the secret with this id in `token list`.")
@with_client
def revoke(name: str, id_: str | None, client: ClientOptions) -> int:
    """Revoke all secrets of a NAME, or one of them.

    Within a second, no gateway accepts the secrets. Once NAME has no secret, its sessions cannot be
    renewed, and those with a TTL expire. The exit code is 1 if there is no such token.
    """

    async def run(kv: KV) -> int:
        tokens = [each for each in await _named(kv, name) if id_ in {None, each.id}]
        for each in tokens:
            await kv.delete(each.key)
        return len(tokens)

    if revoked := client.call(run):
        note(f"revoked {count(revoked, 'secret')} of {name!r}")
        return 0
    which = "" if id_ is None else " with that id"
    # The name is not repeated, because the user may have given a secret by mistake.
    note(f"there is no token of that name{which}; see `paxoskv token list`")
    return EXIT_NOT_FOUND


async def _named(kv: KV, name: str) -> list[Token]:
    from paxoskv.tools.gateway.tokens import list_tokens

    return [each for each in await list_tokens(kv) if each.name == name]
