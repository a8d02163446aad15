"""``paxoskv cert``: make a CA, and certificates from it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from paxoskv._base.gateway_keys import TOKENS
from paxoskv._base.rights import NO_RIGHTS, Rights, to_rights
from paxoskv.errors import PaxosKVError

from ._output import note, warn
from ._params import doubt_about, with_rights

if TYPE_CHECKING:
    from ._authority import Authority


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@with_rights
@click.option("--full", is_flag=True, help="Confirm that the certificates are to have all rights.")
def cert(directory: Path, names: tuple[str, ...], rights: Rights, full: bool) -> None:
    """Make or renew TLS certificates, under a CA of your own.

    Writes NAME.pem and NAME.key to DIRECTORY for each NAME: the host name or IP address of a
    member, without a port, or a name for a client. They are valid for a year. Run the command
    again to renew them; members and gateways notice changed files by themselves.

    The first run also makes the CA, ca.pem and ca.key, which is valid for ten years and is never
    replaced. Keep ca.key secret: every certificate that it signs has full access to the cluster.

    With --read, --write, --read-all or --write-all, a certificate is limited to those rights, and a
    renewal keeps them. It is signed by a second CA, client-ca.pem, which the members need as
    --client-ca. A prefix is plain text: `app` also covers `apple`, so end it with a slash.

    Once DIRECTORY has a client CA or a limited certificate, a new full certificate needs --full.
    """
    if full and rights != NO_RIGHTS:
        raise click.UsageError("--full grants all rights; give either that, or limited rights")
    try:
        from ._authority import CA, CLIENT_CA, locked, subject_alternative_name
    except ImportError as error:
        raise PaxosKVError(
            f"`paxoskv cert` needs the package cryptography ({error}); install it: "
            "pip install cryptography. With pipx: pipx inject paxoskv cryptography. With uv: "
            "repeat `uv tool install`, and add --with cryptography"
        ) from None
    try:
        hosts = {name: subject_alternative_name(name) for name in names}
        given = None if rights == NO_RIGHTS else to_rights(rights.uris())
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    for name in map(str.lower, names):  # some file systems ignore case
        if name in (CA, CLIENT_CA):
            raise PaxosKVError(
                f"the name `{name}` would replace the CA's own files; choose another one"
            )
    with locked(directory):
        granted = {name: _rights_for(directory / f"{name}.pem", given, full=full) for name in hosts}
        if not full:
            _refuse_new_full(directory, [name for name in hosts if granted[name] is None])
        signers = {name: CA if limits is None else CLIENT_CA for name, limits in granted.items()}
        authorities = _open_authorities(directory, {*signers.values()})
        for name, limits in granted.items():
            expiry = authorities[signers[name]].issue(name, hosts[name], limits)
            click.echo(
                f"{directory / name}.pem  valid until {expiry:%Y-%m-%d}  "
                f"{'it has all rights (a full certificate)' if limits is None else limits}"
            )
    _warn_of_prefixes(rights)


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
            f"{file} is damaged, so its rights are unknown; delete it, and make a new certificate "
            "with --read, --write or --full"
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


def _refuse_new_full(directory: Path, names: list[str]) -> None:
    """Raise a usage error if a name would gain all rights, where others have limited ones."""
    from ._authority import CA, is_issued_by, uses_rights

    if not uses_rights(directory):
        return
    for name in names:
        file = directory / f"{name}.pem"
        if not (file.exists() and is_issued_by(file, CA)):
            raise click.UsageError(
                f"{file} would be a new full certificate, so nothing was changed; check the name, "
                "or give --read or --write for a limited certificate, or --full for all rights"
            )


def _warn_of_prefixes(rights: Rights) -> None:
    for option, prefixes in (("--read", rights.read), ("--write", rights.write)):
        for prefix in filter(None, prefixes):
            doubt = doubt_about(prefix, option)
            if option == "--write" and (TOKENS.startswith(prefix) or prefix.startswith(TOKENS)):
                doubt = f"covers {TOKENS}, so this certificate can make tokens for the gateway"
            if doubt:
                warn(f"{option} {prefix!r} {doubt}")
