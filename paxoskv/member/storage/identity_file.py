"""The format of ``acceptor.toml``, which names a directory's acceptor and cluster (rule R10)."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any, Final

from paxoskv._base.identity import ID_BYTES, Identity, Member, parse_address
from paxoskv.errors import DirectoryError
from paxoskv.limits import MAX_VERSION

from .disk import STORE
from .engines import Engine, default_engine, engine_of

FORMAT: Final = 1
"""The version of the layout of a data directory."""

SQLITE_FORMAT: Final = 2
"""The version of a directory whose store is SQLite."""

IDENTITY_FILE: Final = "acceptor.toml"

_SETTINGS: Final = {"format", "cluster", "acceptor", "acceptors", "token_base", "members"}
_MEMBER: Final = {"id", "address"}
"""The settings in ``acceptor.toml``, and those of each member there."""


def identity_text(title: str, command: str, identity: Identity) -> str:
    """Return the text of the file. Its first line has the title and the command that made it."""
    members = "".join(
        f'\n[[members]]\nid = "{member.id.hex()}"\naddress = "{member.address}"\n'
        for member in identity.members
    )
    token_base = ""
    if identity.token_base:
        token_base = (
            "\n# The cluster's fencing tokens start at this number.\n"
            f"token_base = {identity.token_base}\n"
        )
    return f"""\
# {title} of a paxoskv cluster, made by `paxoskv {command}`.
#
# This directory belongs on the machine of {identity.address}, for `paxoskv serve` or
# `paxoskv start`. There must never be two copies in use: an acceptor is this directory, and an old
# copy of it has forgotten promises. The folder `store` is what it remembers; without it,
# or with an old copy of it, the acceptor can never serve again.

format = {SQLITE_FORMAT if default_engine() is Engine.SQLITE else FORMAT}
cluster = "{identity.cluster.hex()}"
acceptor = "{identity.acceptor.hex()}"
acceptors = {len(identity.members)}
{token_base}
# The acceptors that were created together; `paxoskv members` lists the current members.
# Once any member has joined, editing an address no longer moves an acceptor: replace it.
{members}"""


def read_identity(file: Path, data: bytes) -> Identity:
    """Return the identity in ``data``, which was read from ``file``.

    Raises:
        DirectoryError: a setting is wrong, or the format is that of another release.
        ValueError, KeyError, TypeError, RecursionError: the file is damaged.
    """
    text = data.decode()
    table: dict[str, Any] = tomllib.loads(text)

    def setting_error(name: str, value: object, what: str) -> DirectoryError:
        """Return the error for a setting that was probably edited by hand."""
        lines = enumerate(text.splitlines(), 1)
        at = [number for number, line in lines if name in line and str(value) in line]
        return DirectoryError(f"{file}, line {at[0]}: {what}" if at else f"{file}: {what}")

    version = table["format"]
    if type(version) is not int:
        raise setting_error("format", version, f"the format is a number; write format = {FORMAT}")
    is_sqlite = version == SQLITE_FORMAT and engine_of(file.parent / STORE) is not Engine.ROCKSDB
    if version != FORMAT and not is_sqlite:
        raise DirectoryError(
            f"{file} has format {version}, and this release of paxoskv reads {FORMAT}; "
            "run the release that made it"
        )
    for settings, known in ((table, _SETTINGS), *((each, _MEMBER) for each in table["members"])):
        for name in {*settings} - known:
            raise setting_error(
                name,
                settings[name],
                f"there is no setting {name}; take it out (options of `paxoskv serve` belong on "
                "its command line)",
            )
    members = []
    for member in table["members"]:
        try:
            address = parse_address(member["address"])
        except (TypeError, ValueError) as error:
            raise setting_error("address", member["address"], str(error)) from None
        members.append(Member(_id(member["id"]), address))
    if table["acceptors"] != len(members):
        raise ValueError(f"it lists {len(members)} of {table['acceptors']} acceptors")
    token_base = table.get("token_base", 0)
    if type(token_base) is not int or not 0 <= token_base <= MAX_VERSION:
        raise setting_error(
            "token_base", token_base, "write the token_base that the other members have"
        )
    identity = Identity(_id(table["cluster"]), _id(table["acceptor"]), (*members,), token_base)
    identity.check()
    return identity


def _id(text: str) -> bytes:
    data = bytes.fromhex(text)
    if len(data) != ID_BYTES:
        raise ValueError(f"{text!r} is no id")
    return data
