"""``paxoskv cert``: make a CA, and certificates from it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from paxoskv._base.gateway_keys import TOKENS
from paxoskv._base.rights import Rights, to_rights
from paxoskv.errors import PaxosKVError

from ._output import note, warn
from ._params import PREFIX, doubt_about

if TYPE_CHECKING:
    from ._authority import Authority


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option(
    "--read",
    type=PREFIX,
    multiple=True,
    metavar="PREFIX",
    help="Allow reading the keys with this prefix. Repeatable; '' means all keys.",
)
@click.option(
    "--write",
    type=PREFIX,
    multiple=True,
    metavar="PREFIX",
    help="Allow reading, writing and locking the keys with this prefix. Repeatable.",
)
@click.option("--full", is_flag=True, help="Confirm that the certificates are to have all rights.")
def cert(
    directory: Path,
    names: tuple[str, ...],
    read: tuple[str, ...],
    write: tuple[str, ...],
    full: bool,
) -> None:
    """Make or renew TLS certificates, under a CA of your own.

    Writes NAME.pem and NAME.key to DIRECTORY for each NAME: the host name or IP address of a
    member, without a port, or a name for a client. They are valid for a year. Run the command
    again to renew them; members and gateways notice changed files by themselves.

    The first run also makes the CA, ca.pem and ca.key, which is valid for ten years and is never
    replaced. Keep ca.key secret: every certificate that it signs has full access to the cluster.

    With --read or --write, a certificate is limited to those rights, and a renewal keeps them. It
    is signed by a second CA, client-ca.pem, which the members need as --client-ca. A prefix is
    plain text: `app` also covers `apple`, so end it with a slash.

    A mistyped name would get all rights. So once DIRECTORY has a client CA or a limited
    certificate, a new full certificate draws a warning, unless you give --full.
    """
    if full and (read or write):
        raise click.UsageError("--full grants all rights; give either that, or --read and --write")
    try:
        from ._authority import CA, CLIENT_CA, locked, subject_alternative_name
    except ImportError as error:
        raise PaxosKVError(
            f"`paxoskv cert` needs the package cryptography ({error}); install the extra `tls`: "
            "pip install 'paxoskv[tls]'. With pipx: pipx inject paxoskv cryptography. With uv: "
            "repeat `uv tool install`, and add --with cryptography"
        ) from None
    try:
        hosts = {name: subject_alternative_name(name) for name in names}
        given = to_rights(Rights(read, write).uris()) if read or write else None
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    for name in map(str.lower, names):  # some file systems ignore case
        if name in (CA, CLIENT_CA):
            raise PaxosKVError(
                f"the name `{name}` would replace the CA's own files; choose another one"
            )
    with locked(directory):
        granted = {name: _rights_for(directory / f"{name}.pem", given, full=full) for name in hosts}
        signers = {name: CA if rights is None else CLIENT_CA for name, rights in granted.items()}
        authorities = _open_authorities(directory, {*signers.values()})
        if not full:
            _warn_of_new_full(directory, [name for name in hosts if granted[name] is None])
        for name, rights in granted.items():
            expiry = authorities[signers[name]].issue(name, hosts[name], rights)
            click.echo(
                f"{directory / name}.pem  valid until {expiry:%Y-%m-%d}  "
                f"{'it has all rights (a full certificate)' if rights is None else rights}"
            )
    _warn_of_prefixes(read, write)


def _open_authorities(directory: Path, needed: set[str]) -> dict[str, Authority]:
    """Load or make the CAs of these names, and say what the operator must do about them."""
    from ._authority import CA, CLIENT_CA, Authority

    if not any((directory / f"{each}.pem").exists() for each in (CA, CLIENT_CA)):
        needed = needed | {CA}  # the first run makes the CA that clients trust
    authorities = {each: Authority(directory, each) for each in sorted(needed)}
    for signer, authority in authorities.items():
        files = directory / signer
        if authority.is_new:
            kind = "CA" if signer == CA else "client CA"
            note(f"made a new {kind}; keep {files}.key secret, and off the members")
            if signer == CLIENT_CA:
                note(f"start the members with --client-ca {files}.pem")
                note("if they have a file of client CAs already, append this CA to it instead")
        if authority.ends_soon:
            warn(f"{files}.pem expires within a year, and its certificates with it; replace it")
    return authorities


def _rights_for(file: Path, given: Rights | None, *, full: bool) -> Rights | None:
    """Return the rights of a new or renewed certificate; None: all. A renewal keeps its kind."""
    from ._authority import rights_in, uses_rights

    try:
        before = rights_in(file)
    except FileNotFoundError:
        return given
    except ValueError:
        if given is None and not uses_rights(file.parent):
            return None
        raise PaxosKVError(
            f"{file} is damaged, so its rights are unknown; delete it to make a new certificate, "
            "which has all rights unless you give --read or --write"
        ) from None
    if before is None and given is not None:
        raise PaxosKVError(
            f"{file} is a full certificate, and may be a member's; choose another name for a "
            "limited one"
        )
    if before is not None and full:
        raise PaxosKVError(
            f"{file} is a limited certificate; renew it without --full, or choose another name "
            "for a full one"
        )
    return before if given is None else given


def _warn_of_new_full(directory: Path, names: list[str]) -> None:
    """Warn of each name that is about to gain all rights, where others have limited ones."""
    from ._authority import CA, is_issued_by, uses_rights

    if not uses_rights(directory):
        return
    for name in names:
        file = directory / f"{name}.pem"
        if not (file.exists() and is_issued_by(file, CA)):
            warn(
                f"{file} is a new full certificate, with all rights. If you meant a limited one, "
                "delete it and its key, and check the name or give --read or --write; otherwise "
                "give --full to avoid this warning"
            )


def _warn_of_prefixes(read: tuple[str, ...], write: tuple[str, ...]) -> None:
    for option, prefixes in (("--read", read), ("--write", write)):
        for prefix in prefixes:
            doubt = doubt_about(prefix, option)
            if option == "--write" and (TOKENS.startswith(prefix) or prefix.startswith(TOKENS)):
                covered = f"covers {TOKENS}" if prefix else "grants every key"
                doubt = f"{covered}, so this certificate can make tokens for the gateway"
            elif not prefix and write:  # without --write, --read '' is normal for backups
                doubt = "grants every key; was a variable unset?"
            if doubt:
                warn(f"{option} {prefix!r} {doubt}")
