"""Certificate files: loading, checking that members can use them, and expiry dates."""

from __future__ import annotations

import hashlib
import re
import ssl
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from paxoskv._base.rights import is_right

from ._x509 import Validity, read_uris, read_validity, signed_part
from .pem import Pem, parse_pem

_WARNING_PERIOD: Final = 30 * 86400.0
_WARNING_FRACTION: Final = 0.1
"""A certificate expires soon in its last 30 days, or in the last tenth of its lifetime if that is
shorter. So a one-day certificate that is renewed on time never causes a warning."""

_LIMITED: Final = re.compile(rb"paxoskv:(read|write):|paxoskv client CA")  # only to choose advice

# Results of OpenSSL's verification, X509_V_ERR_*.
_NOT_YET_VALID: Final = 9
EXPIRED: Final = 10
_WRONG_PURPOSE: Final = 26
_WRONG_HOST: Final = 62, 64
_UNKNOWN_ISSUER: Final = 2, 7, 18, 19, 20, 21

_MAX_REREADS: Final = 2

_CRLF_ADVICE: Final = (
    "; the name ends with a carriage return, so set it in a file with Unix line ends"
)


class Files(NamedTuple):
    """The files of one certificate.

    Attributes:
        ca: the trusted CA certificates. None for HTTPS, which asks its clients for no certificate.
        cert: the certificate, followed by any intermediate CAs.
        key: the private key of that certificate, without a password.
        client_ca: the CAs of limited certificates. Only a member's server trusts them.
    """

    ca: Path | None
    cert: Path
    key: Path
    client_ca: Path | None = None

    def digest(self) -> bytes:
        """Return a hash of the contents, in which an unreadable file counts as empty.

        Modification times would miss changes: ``cp -p`` keeps them, and Kubernetes leaves the files
        alone and swaps a symbolic link to their directory.
        """
        digest = hashlib.sha256()
        for file in filter(None, self):
            with suppress(OSError):
                digest.update(file.read_bytes())
            digest.update(b"\0")
        return digest.digest()


class Credentials:
    """The contents of certificate files at one moment.

    Args:
        host: the host in a member's address. The certificate must then be one that the other
            members accept. None for a gateway, whose peers may trust other CAs than it does.

    Attributes:
        files: where they were read.
        client, server: the contexts for outgoing and incoming connections.
        chain: the certificate and its intermediate CAs, as DER.
        rights: the URIs of the rights that the certificate names, sorted.
        trusted: the certificates in the CA file, as DER.
        client_cas: those in the file of client CAs.
        digest: the :meth:`Files.digest` just before the files were loaded.

    Raises:
        ValueError: a file is unusable. The message names it and says what to do.
    """

    def __init__(self, files: Files, host: str | None) -> None:
        ca, cert, key, client_ca = self.files = files
        self.digest = files.digest()
        self.client = _load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ca, cert, key)
        self.server = _member_context(ca, cert, key) if ca else https_context(cert, key)
        pems = self._pems = {file: _pem(file) for file in (ca, cert, client_ca) if file}
        self.chain = pems[cert].certificates
        if not self.chain:
            raise _no_certificate(cert)
        self.rights = sorted(filter(is_right, read_uris(self.chain[0])))
        self.trusted = frozenset(self._loaded_cas(ca, self.client) if ca else ())
        self.client_cas = frozenset(self._trust_for_clients(client_ca) if client_ca else ())
        self._validities = {
            file: [*map(read_validity, pem.certificates)]
            for file, pem in pems.items()
            if pem.certificates
        }
        if host is not None:
            self._verify_as_member(host)

    @classmethod
    def load(cls, files: Files, host: str | None) -> Credentials:
        """Like the constructor, but begin again if a file is replaced meanwhile.

        Each file is read several times, so even an atomic replacement could mix two contents.
        """
        for _ in range(_MAX_REREADS):
            with suppress(ValueError):  # if the error lasts, the last attempt raises it
                loaded = cls(files, host)
                if files.digest() == loaded.digest:
                    return loaded
        return cls(files, host)

    def _loaded_cas(self, file: Path, context: ssl.SSLContext) -> list[bytes]:
        """Return the CAs in a file, and make sure that OpenSSL has loaded as many."""
        found = self._pems[file].certificates
        if not found:
            raise _no_certificate(file)
        if len({*map(signed_part, found)}) != context.cert_store_stats()["x509"]:
            raise ValueError(f"{file} is ambiguous; delete the text between its certificates")
        return found

    def _trust_for_clients(self, file: Path) -> list[bytes]:
        """Let the server trust the CAs in a file, and return them.

        The file may be empty, or the last CA could not be revoked. A CA must be independent of the
        cluster's own, or its certificates would also verify as full ones.
        """
        if self._pems[file].is_blank:
            return []
        alone = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        for context in alone, self.server:
            _trust(context, file)
        authorities = self._loaded_cas(file, alone)
        fields = map(signed_part, alone.get_ca_certs(binary_form=True))
        decoded = dict(zip(fields, alone.get_ca_certs(), strict=True))
        for number, each in enumerate(authorities, 1):
            if defect := self._defect_as_client_ca(each, decoded.get(signed_part(each))):
                name = read_validity(each).name
                raise ValueError(f"the certificate {name!r}, number {number} in {file}, {defect}")
        return authorities

    def _defect_as_client_ca(self, der: bytes, decoded: dict[str, Any] | None) -> str:
        """Say why a certificate cannot be a client CA, or return "". Only CAs are ``decoded``."""
        ca = self.files.ca
        if decoded is None:
            return (
                "is not a CA; replace it with its root CA, such as client-ca.pem of `paxoskv cert`"
            )
        if decoded["issuer"] != decoded["subject"]:
            return (
                "is an intermediate CA, and only root CAs belong there; move it to the files of "
                "its clients, after their own certificates"
            )
        if der in self.trusted:
            return f"is also in {ca}, which grants all rights; a client CA must be a separate root"
        if any(each["subject"] == decoded["subject"] for each in self.client.get_ca_certs()):
            return f"has the same subject as a CA in {ca}; make a client CA with another name"
        return ""

    def expired(self) -> str:
        """Return what has expired so that nobody can connect: "certificate", "CA certificate", "".

        One expired CA proves nothing: the file may hold one that is no longer used. Nor does a
        client CA, which members do not need.
        """
        now, validities = time.time(), dict(self._by_option())
        if any(each.end < now for each in validities["cert"]):
            return "certificate"
        is_over = "ca" in validities and all(each.end < now for each in validities["ca"])
        return "CA certificate" if is_over else ""

    def check_can_replace(self, previous: Credentials) -> None:
        """Raise ``ValueError`` if these files have a defect that the previous ones lack.

        Tools replace the files one by one, so a reload may see a mixture of old and new ones. A
        gateway may start with a certificate that no CA in its own CA file has signed. But if the
        previous files matched and these do not, then only some of them have been replaced so far.
        A limited certificate never matches, because clients do not trust the client CA.
        """
        ca, cert, *_ = self.files
        if self.files.digest() != self.digest:
            raise ValueError(f"{cert} or a file that belongs to it changed while it was read")
        if previous._is_valid_now() and not self._is_valid_now():
            raise ValueError(f"{cert} has expired or is not valid yet; renew it, or wait")
        should_match = ca and not self.rights and previous._is_valid_now()
        if should_match and not self._is_signed_by_ca() and previous._is_signed_by_ca():
            raise ValueError(f"{cert} is not signed by a CA in {ca}; if it need not be, restart")

    def _is_valid_now(self) -> bool:
        own = self._validities[self.files.cert][0]
        return own.start <= time.time() <= own.end

    def _is_signed_by_ca(self) -> bool:
        try:
            self._handshake("any.invalid")
        except ssl.SSLCertVerificationError as error:
            return error.verify_code not in _UNKNOWN_ISSUER  # the chain is checked before the name
        except ssl.SSLError:
            return False
        return True

    def expiry(self) -> dict[str, float]:
        """Return the earliest expiry in the files "ca", "cert" and "client-ca", as Unix times."""
        return {name: min(each.end for each in found) for name, found in self._by_option()}

    def expires_soon(self) -> dict[str, bool]:
        """Return whether each of those files has a certificate that is due for renewal."""
        now, files = time.time(), self._by_option()
        return {name: any(is_due(each, now) for each in found) for name, found in files}

    def _by_option(self) -> list[tuple[str, list[Validity]]]:
        files = {"ca": self.files.ca, "cert": self.files.cert, "client-ca": self.files.client_ca}
        known = self._validities
        return [(name, known[file]) for name, file in files.items() if file and file in known]

    def warnings(self) -> list[str]:
        """Return a warning for each file with a certificate that is ignored, or expires soon."""
        now = time.time()
        found = [
            f"the certificate at line {pem.skipped[0]} of {file} is ignored, because that line has "
            "other characters too, such as indentation or a byte order mark"
            for file, pem in self._pems.items()
            if pem.skipped
        ]
        for file, validities in self._validities.items():
            expiring = [each for each in validities if is_due(each, now)]
            if not expiring:
                continue
            first = min(expiring, key=lambda each: each.end)
            is_own = file == self.files.cert
            remedy = "renew it" if is_own else "replace that CA, or remove it if unused"
            found.append(
                f"the certificate {first.name!r} in {file} {describe_end(first)}, after which new "
                f"connections that need it fail; {remedy}"
            )
        return found

    def _verify_as_member(self, host: str) -> None:
        """Raise ``ValueError`` unless the other members would accept the certificate.

        Members use one certificate as both server and client, so a handshake with itself verifies
        all that they will: dates, key usage, host name, and the chain to a CA.
        """
        cert = self.files.cert
        try:
            try:
                self._handshake(host.removesuffix("."))
            except ssl.SSLCertVerificationError as error:
                if not (host.endswith(".") and is_for_another_host(error)):
                    raise
                self._handshake(host)  # clients try both spellings too
        except ssl.SSLCertVerificationError as error:
            raise ValueError(f"{cert} {self._explain(error, host)}") from None
        except (ssl.SSLError, ValueError) as error:
            raise ValueError(f"{cert} cannot be used for TLS at {host}: {error}") from None

    def _handshake(self, host: str) -> None:
        """Connect the two contexts in memory."""
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self.client.wrap_bio(to_client, to_server, server_hostname=host)
        server = self.server.wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server) * 3:  # TLS 1.2, or a retried hello, takes three flights
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()

    def _explain(self, error: ssl.SSLCertVerificationError, host: str) -> str:
        """Say what is wrong with the acceptor's certificate, and what to do."""
        ca, cert, *_ = self.files
        code = error.verify_code
        if code == EXPIRED:
            now = time.time()
            own, *intermediates = self._validities[cert]
            for file, validities in {**self._validities, cert: intermediates}.items():
                if own.end >= now and (expired := [v.name for v in validities if v.end < now]):
                    return (
                        f"or its CA has expired, as {expired[0]!r} in {file} has; renew them, or "
                        "correct the clock of this machine"
                    )
            return "has expired; renew it, or correct the clock of this machine"
        if code == _NOT_YET_VALID:
            return "or its CA is not valid yet; correct the clock of this machine, or wait"
        if code == _WRONG_PURPOSE:
            return (
                "is not for both servers and clients, but acceptors connect to each other with it; "
                "issue one with extendedKeyUsage=serverAuth,clientAuth, or without that field"
            )
        if code in _WRONG_HOST:
            return (
                f"is not valid for {host}, the address of this acceptor; issue one with that "
                "address in its subjectAltName"
            )
        if code in _UNKNOWN_ISSUER and _LIMITED.search(self.chain[0]):
            return "is a limited certificate; a member needs one made without --read and --write"
        if code in _UNKNOWN_ISSUER:
            return (
                f"is not signed by a CA in {ca}; add its root CA to that file, and append "
                f"any intermediate CAs to {cert}"
            )
        return f"would be refused by the members: {error.verify_message}; issue a new one"


def is_for_another_host(error: BaseException | None) -> bool:
    """Return whether an error says that a certificate does not name the expected host."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _WRONG_HOST


def has_unknown_ca(error: BaseException | None) -> bool:
    """Return whether an error says that no trusted CA has signed a certificate."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _UNKNOWN_ISSUER


def client_context(ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    """Return a client's TLS context, from what the :class:`Files` hold now. It never reloads.

    Raises:
        ValueError: a file is unusable. The message names it.
    """
    return _load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ca, cert, key)


class _NeverResuming(ssl.SSLContext):
    """A member's server context. It resumes no session, because that would not show its CA.

    TLS 1.2 resumes from a cache, which :mod:`ssl` cannot turn off. But a connection keeps the cache
    of the context in which it began. So each begins in a context with an empty cache, and then
    switches to this one for the certificates, as it would for a virtual host.
    """

    _initial: ssl.SSLContext | None = None

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        if self._initial is None or self._initial.session_stats()["number"]:
            self._initial = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self._initial.verify_mode = self.verify_mode
            self._initial.num_tickets = 0  # for TLS 1.3
            self._initial.options |= ssl.OP_NO_TICKET  # for TLS 1.2
        connection = self._initial.wrap_bio(*args, **kwargs)
        connection.context = self
        return connection


def _member_context(ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    context = _load(_NeverResuming(ssl.PROTOCOL_TLS_SERVER), ca, cert, key)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def https_context(cert: Path, key: Path) -> ssl.SSLContext:
    """Return an HTTPS server's context, which asks its clients for no certificate.

    Raises:
        ValueError: a file is unusable. The message names it.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["http/1.1"])
    return _load(context, None, cert, key)


def _load(context: ssl.SSLContext, ca: Path | None, cert: Path, key: Path) -> ssl.SSLContext:
    for file in filter(None, (ca, cert, key)):
        _read(file)  # OpenSSL's errors do not name the file
    if ca is not None:
        _trust(context, ca)
    try:
        context.load_cert_chain(cert, key, password="")  # so that OpenSSL does not prompt
    except OSError:
        _pem(cert)  # names a damaged certificate
        raise ValueError(
            f"{cert} and {key} contain no certificate and its key, or the key has a password"
        ) from None
    return context


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        name = str(file) if str(file).isprintable() else repr(str(file))
        advice = _CRLF_ADVICE if str(file).endswith("\r") else ""
        raise ValueError(f"cannot read {name}: {error.strerror}{advice}") from None


def _pem(file: Path) -> Pem:
    return parse_pem(_read(file), file)


def _trust(context: ssl.SSLContext, file: Path) -> None:
    try:
        context.load_verify_locations(file)
    except OSError as error:
        if not _pem(file).certificates:
            raise _no_certificate(file) from None
        raise ValueError(f"OpenSSL cannot read all of {file}: {error}; restore it") from None


def _no_certificate(file: Path) -> ValueError:
    return ValueError(
        f"{file} holds no certificate; it must be PEM text in ASCII or UTF-8, with "
        "-----BEGIN CERTIFICATE----- alone on a line"
    )


def describe_end(validity: Validity) -> str:
    """Return, for example, "expires at 2030-01-31 12:00 UTC"."""
    expires = "has expired" if validity.end < time.time() else "expires"
    return f"{expires} at {time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime(validity.end))}"


def due_in_chain(chain: Sequence[bytes]) -> list[Validity]:
    """Return the certificates of a verified chain that are due for renewal, except its root CA.

    The root is from the verifier's own file, of which :meth:`Credentials.warnings` tells.
    """
    return [each for each in map(read_validity, chain[:-1]) if is_due(each, time.time())]


def is_among(certificate: bytes, authorities: Iterable[bytes]) -> bool:
    """Return whether a certificate is one from a file, where trust settings may follow its DER."""
    return any(each.startswith(certificate) for each in authorities)


def is_due(validity: Validity, now: float) -> bool:
    """Return whether a certificate has expired, or expires soon."""
    lifetime = validity.end - validity.start
    return validity.end - now < min(_WARNING_PERIOD, _WARNING_FRACTION * lifetime)
