"""The certificate authority of ``paxoskv cert``. Only this module needs ``cryptography``.

The certificates have all the extensions that RFC 5280 asks for, because from Python 3.13 on,
``ssl.create_default_context`` insists on them.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from paxoskv._base.rights import NO_RIGHTS, Rights, to_rights
from paxoskv._system import fcntl
from paxoskv.errors import DirectoryError
from paxoskv.member.storage.files import sync_directory
from paxoskv.net.pem import parse_pem

CA: Final = "ca"
CLIENT_CA: Final = "client-ca"
"""The names of the files of the two CAs: for full certificates, and for limited ones."""

_SUBJECTS: Final = {CA: "paxoskv CA", CLIENT_CA: "paxoskv client CA"}
_CA_LIFETIME: Final = timedelta(days=3650)
_LIFETIME: Final = timedelta(days=365)
_CLOCK_SKEW: Final = timedelta(hours=1)
"""Certificates are dated back by this much, so that a machine whose clock is behind takes them."""

_MAX_COMMON_NAME: Final = 64
_MAX_HOST_NAME: Final = 240  # DNS allows 253, but the name must also fit into a file name
_HOST_NAME: Final = re.compile(r"(\*\.)?\w[\w-]*(\.\w[\w-]*)*", re.ASCII)
_WILDCARD: Final = re.compile(r"\*(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?){2,}")  # what OpenSSL matches
_CLIENT_NAME: Final = re.compile(r"[^\s.][^/\\]*(?<!\s)")

_EdwardsKey = ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey
_SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | _EdwardsKey


def subject_alternative_name(name: str) -> x509.GeneralName | None:
    """Return how a certificate names a host: ``kv-0``, ``*.kv.example``, or an IP address.

    Returns:
        None for a name that only a client can have, such as ``alice@example.com``.

    Raises:
        ValueError: the name is a mistaken address, or cannot be that of a file.
    """
    with suppress(ValueError):
        if "%" not in name:  # the zone of an IPv6 address is no part of a certificate
            return x509.IPAddress(ip_address(name))
    with suppress(UnicodeError):
        host = name.removesuffix(".").lower().encode("idna").decode()
        if _HOST_NAME.fullmatch(host) and len(name.encode()) <= _MAX_HOST_NAME:
            if host.startswith("*") and not _WILDCARD.fullmatch(host):
                raise ValueError(
                    f"the wildcard {name!r} would match no host: it needs two labels after the "
                    "star, without underscores, as in *.kv.example; or name each host"
                )
            return x509.DNSName(host)
    if advice := _advice_on(name):
        raise ValueError(f"{name!r} is no host name, IP address or name of a client; {advice}")
    return None


def _advice_on(name: str) -> str | None:
    """Say how to correct a name that is no host. Return None if it will do for a client."""
    if "," in name:
        return "give several names as separate arguments, without commas"
    if re.fullmatch(r"(\[.*\]|[^:]*):\d+", name):
        return "give one without a port"
    if name.startswith("[") or (":" in name and "%" in name):
        return "give an IPv6 address without brackets or a zone"
    if "*" in name:
        return "a wildcard has one star as its first label, as in *.kv.example"
    if name.isprintable() and _CLIENT_NAME.fullmatch(name) and len(name.encode()) <= _MAX_HOST_NAME:
        return None
    return f"it names files, so give 1 to {_MAX_HOST_NAME} bytes, without a slash or a leading dot"


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Create a directory if it is missing. Other runs wait until this block has ended.

    Raises:
        DirectoryError: a file cannot be read or written.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)
    except BrokenPipeError:
        raise
    except OSError as error:
        reason = "it is not a directory" if isinstance(error, FileExistsError) else error.strerror
        raise DirectoryError(f"cannot use {error.filename or directory}: {reason}") from None


def _certificates_in(file: Path) -> list[x509.Certificate]:
    """Return the certificates that OpenSSL finds. Raise ``ValueError`` if there are none."""
    found = parse_pem(file.read_bytes(), file).certificates
    if not found:
        raise ValueError(f"{file} holds no certificate")
    return [*map(x509.load_der_x509_certificate, found)]


def _names_in(file: Path) -> list[x509.GeneralName]:
    """Return a certificate's hosts and rights. Raise ``ValueError`` if the file is damaged."""
    extensions = _certificates_in(file)[0].extensions
    try:
        return [*extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
    except x509.ExtensionNotFound:
        return []


def _hosts_for(file: Path, host: x509.GeneralName | None) -> list[x509.GeneralName]:
    """Return the hosts of a full certificate. A renewal keeps those that another tool has named."""
    hosts: list[x509.GeneralName] = []
    with suppress(FileNotFoundError, ValueError):
        hosts += (n for n in _names_in(file) if isinstance(n, x509.DNSName | x509.IPAddress))
    return hosts if host is None or host in hosts else [*hosts, host]


def rights_in(file: Path) -> Rights | None:
    """Return the rights of a certificate, or None if it has all.

    Raises:
        ValueError: the file holds no certificate, or its rights are malformed.
    """
    uris = [n.value for n in _names_in(file) if isinstance(n, x509.UniformResourceIdentifier)]
    rights = to_rights(uris)
    # Another tool may have issued a certificate from a client CA, without any rights.
    return rights if rights != NO_RIGHTS or is_issued_by(file, CLIENT_CA) else None


def is_issued_by(file: Path, ca: str) -> bool:
    """Return whether a certificate names ``CA`` or ``CLIENT_CA``, or a predecessor, as its issuer.

    Raises:
        ValueError: the file holds no certificate.
    """
    issuer = _certificates_in(file)[0].issuer
    with suppress(FileNotFoundError, ValueError):
        cas = _certificates_in(file.with_name(f"{ca}.pem"))
        if issuer in [each.subject for each in cas]:
            return True
    return _SUBJECTS[ca] in issuer.rfc4514_string()


def uses_rights(directory: Path) -> bool:
    """Return whether a directory has a client CA or, while that is replaced, its certificates."""
    if (directory / f"{CLIENT_CA}.pem").exists():
        return True
    for file in directory.glob("*.pem"):
        with suppress(OSError, ValueError):
            if rights_in(file) is not None:
                return True
    return False


class Authority:
    """A CA in a directory, which the caller has :func:`locked`. A missing CA is created.

    Args:
        name: ``CA`` or ``CLIENT_CA``.

    Attributes:
        is_new: whether the CA was just created.

    Raises:
        DirectoryError: the CA is incomplete or unusable.
    """

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        cert_file, key_file = directory / f"{name}.pem", directory / f"{name}.key"
        missing = [each for each in (cert_file, key_file) if not os.path.lexists(each)]
        if len(missing) == 1:
            raise DirectoryError(
                f"{missing[0]} is missing, so {directory} holds only half a CA; put that file "
                "back, or use another directory to make a new CA"
            )
        self.is_new = bool(missing)
        if self.is_new:
            self._store(name, *_new_ca(_SUBJECTS[name]))
        self._key, self._certificate = _load_ca(cert_file, key_file)

    @property
    def ends_soon(self) -> bool:
        """Whether the CA's own expiry shortens the life of new certificates."""
        return self._certificate.not_valid_after_utc < datetime.now(UTC) + _LIFETIME

    def issue(self, name: str, host: x509.GeneralName | None, rights: Rights | None) -> datetime:
        """Write a new key and its certificate, which does not outlive the CA. Return its expiry."""
        assert (rights is None) == (self._name == CA), "each CA signs one kind of certificate"
        key, ca = ec.generate_private_key(ec.SECP256R1()), self._certificate
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        names: list[x509.GeneralName] = []
        if rights is not None:
            names += map(x509.UniformResourceIdentifier, rights.uris())
        elif names := _hosts_for(self._directory / f"{name}.pem", host):
            # Members use one certificate as both server and client.
            purposes = [ExtendedKeyUsageOID.SERVER_AUTH, *purposes]
        end = min(datetime.now(UTC) + _LIFETIME, ca.not_valid_after_utc)
        builder = (
            _begin(name if host is None else str(host.value), key, end, is_ca=False)
            .issuer_name(ca.subject)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(self._key_identifier(), critical=False)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        digest = None if isinstance(self._key, _EdwardsKey) else hashes.SHA256()
        certificate = builder.sign(self._key, digest)
        self._store(name, key, certificate)
        return end

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the id of the CA's key.

        Tools compute that id in different ways, so the one in the CA's certificate is preferred.
        """
        try:
            own = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)

    def _store(self, name: str, key: _SigningKey, certificate: x509.Certificate) -> None:
        """Write both files before renaming either, so that a full disk changes nothing."""
        pem = serialization.Encoding.PEM
        secret = key.private_bytes(
            pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        with (
            _replacing(self._directory / f"{name}.pem", certificate.public_bytes(pem), 0o644),
            _replacing(self._directory / f"{name}.key", secret, 0o600),
        ):
            pass
        sync_directory(self._directory)


def _new_ca(subject: str) -> tuple[_SigningKey, x509.Certificate]:
    # While a CA is replaced, one file holds the old and the new one, which need different names.
    name = f"{subject} {secrets.token_hex(4)}"
    key = ec.generate_private_key(ec.SECP256R1())
    end = datetime.now(UTC) + _CA_LIFETIME
    builder = _begin(name, key, end, is_ca=True).issuer_name(_subject(name))
    return key, builder.sign(key, hashes.SHA256())


def _load_ca(cert_file: Path, key_file: Path) -> tuple[_SigningKey, x509.Certificate]:
    """Return the CA's key, and the certificate that belongs to it: the file may hold several."""
    anew = "use another directory to make a new CA"
    if cert_file.stem == CLIENT_CA:
        anew = f"delete it and {key_file.name} to make a new client CA"
    try:
        certificates = _certificates_in(cert_file)
    except ValueError:
        raise DirectoryError(f"{cert_file} holds no certificate; restore it, or {anew}") from None
    try:
        key = serialization.load_pem_private_key(key_file.read_bytes(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise DirectoryError(f"{key_file} holds no key, or the key has a password") from None
    own = [each for each in certificates if each.public_key() == key.public_key()]
    if not own or not isinstance(key, _SigningKey):
        raise DirectoryError(f"{key_file} is not the key of a CA in {cert_file}; restore both")
    certificate = max(own, key=lambda each: each.not_valid_after_utc)
    if certificate.not_valid_after_utc < datetime.now(UTC):
        raise DirectoryError(f"{cert_file} has expired; {anew}")
    return key, certificate


def _subject(name: str) -> x509.Name:
    short = name.encode()[:_MAX_COMMON_NAME].decode(errors="ignore")
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, short)])


def _begin(name: str, key: _SigningKey, end: datetime, *, is_ca: bool) -> x509.CertificateBuilder:
    """Return a builder with the fields that a CA and its certificates have in common."""
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


@contextmanager
def _replacing(file: Path, data: bytes, mode: int) -> Iterator[None]:
    """Write data beside a file, and rename it to that file if the block succeeds.

    An existing file keeps its owner and mode, so a service that could read it still can.
    """
    unfinished = file.with_name(f".{file.name}.new")
    unfinished.unlink(missing_ok=True)
    try:
        with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as new:  # noqa: PTH123
            with suppress(FileNotFoundError):
                old = file.stat()
                os.fchown(new.fileno(), old.st_uid, old.st_gid)
                os.fchmod(new.fileno(), old.st_mode & 0o777)
            new.write(data)
            new.flush()
            os.fsync(new.fileno())
        yield
        unfinished.replace(file)
    finally:
        unfinished.unlink(missing_ok=True)
