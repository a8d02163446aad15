"""Certificate files: loading, checking that members can use them, and expiry dates."""

from __future__ import annotations

import re
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

_WARNING_PERIOD: Final = 30 * 86400.0
_WARNING_FRACTION: Final = 0.1
"""A certificate expires soon in its last 30 days, or in the last tenth of its lifetime if that is
shorter. So a one-day certificate that is renewed on time never causes a warning."""

_PEM: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----([^-]*)-----END")

# Results of OpenSSL's verification, X509_V_ERR_*.
_NOT_YET_VALID: Final = 9
_EXPIRED: Final = 10
_WRONG_PURPOSE: Final = 26
_WRONG_HOST: Final = 62, 64
_UNKNOWN_ISSUER: Final = 2, 7, 18, 19, 20, 21


class Validity(NamedTuple):
    """The validity period of a certificate.

    Attributes:
        name: the common name of its subject.
        start, end: Unix times.
    """

    name: str
    start: float
    end: float

    def expires_soon(self, now: float) -> bool:
        """Return whether the certificate has expired or is due for renewal."""
        return self.end - now < min(_WARNING_PERIOD, _WARNING_FRACTION * (self.end - self.start))


class Credentials:
    """A snapshot of an acceptor's certificate files.

    Args:
        ca: the file with the trusted CA certificates.
        cert: the file with the acceptor's certificate, followed by any intermediate CAs.
        key: the file with the private key of that certificate, without a password.
        host: the host in the acceptor's address, for which the certificate must be valid. None: the
            certificate is not verified, and its expiry date is unknown.

    Attributes:
        client, server: the contexts for outgoing and incoming connections.
        trusted: the certificates in ``ca``, normalized for comparison.

    Raises:
        ValueError: a file is unusable. The message names it and says what to do.
    """

    def __init__(self, ca: Path, cert: Path, key: Path, host: str | None) -> None:
        self._ca, self._cert = ca, cert
        with _open(ca) as file:
            self.trusted = frozenset(b"".join(each.split()) for each in _PEM.findall(file.read()))
        self.client = client_context(ca, cert, key)
        self.server = _load(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ca, cert, key)
        self.server.verify_mode = ssl.CERT_REQUIRED
        self.server.num_tickets = 0  # sessions are never resumed
        self._validities = {ca: _ca_validities(ca), cert: _ca_validities(cert)}
        if host is not None:
            self._validities[cert].append(self._verify_by_handshake(host))

    def expiry(self) -> dict[str, float]:
        """Return the earliest expiry in the files "ca" and "cert", as Unix times."""
        return {name: min(each.end for each in found) for name, found in self._by_option()}

    def expires_soon(self) -> dict[str, bool]:
        """Return whether the files "ca" and "cert" have a certificate that is due for renewal."""
        now, files = time.time(), self._by_option()
        return {name: any(each.expires_soon(now) for each in found) for name, found in files}

    def _by_option(self) -> list[tuple[str, list[Validity]]]:
        files = {"ca": self._validities[self._ca], "cert": self._validities[self._cert]}
        return [(name, found) for name, found in files.items() if found]

    def warnings(self) -> list[str]:
        """Return a warning for each file with a certificate that has expired or soon will."""
        now, found = time.time(), []
        for file, validities in self._validities.items():
            expiring = [each for each in validities if each.expires_soon(now)]
            if not expiring:
                continue
            first = min(expiring, key=lambda each: each.end)
            expires = "has expired" if first.end < now else "expires"
            date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(first.end))
            remedy = "renew it" if file == self._cert else "replace that CA, or remove it if unused"
            found.append(
                f"the certificate {first.name!r} in {file} {expires} at {date}, after which new "
                f"connections that need it fail; {remedy}, and send SIGHUP"
            )
        return found

    def _verify_by_handshake(self, host: str) -> Validity:
        """Run a member-to-member handshake in memory, and return the certificate's validity.

        Members use one certificate as both server and client, so OpenSSL verifies here all that it
        will verify between them: dates, key usage, host name, and the chain to a CA.

        Raises:
            ValueError: the handshake fails.
        """
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        try:
            client = self.client.wrap_bio(to_client, to_server, server_hostname=host)
            server = self.server.wrap_bio(to_server, to_client, server_side=True)
            for side in (client, server) * 3:  # TLS 1.2, or a retried hello, takes three flights
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
            own = server.getpeercert()
        except ssl.SSLCertVerificationError as error:
            raise ValueError(f"{self._cert} {self._explain(error, host)}") from None
        except (ssl.SSLError, ValueError) as error:
            raise ValueError(f"{self._cert} cannot be used for TLS at {host}: {error}") from None
        assert own
        return _validity(own)

    def _explain(self, error: ssl.SSLCertVerificationError, host: str) -> str:
        """Say what is wrong with the acceptor's certificate, and what to do."""
        code = error.verify_code
        if code == _EXPIRED:
            now = time.time()
            for file, validities in self._validities.items():
                if expired := [each.name for each in validities if each.end < now]:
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
                f"is not valid for {host}, the address of this acceptor in acceptor.toml; issue "
                "one with that address in its subjectAltName"
            )
        if code in _UNKNOWN_ISSUER:
            return (
                f"is not signed by a CA in {self._ca}; add its root CA to that file, and append "
                f"any intermediate CAs to {self._cert}"
            )
        return f"would be refused by the members: {error.verify_message}; issue a new one"


def client_context(ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    """Return a client's TLS context. The arguments and errors are those of `Credentials`."""
    return _load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ca, cert, key)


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
        _open(file).close()  # OpenSSL's errors do not name the file
    try:
        if ca is not None:
            context.load_verify_locations(ca)
    except OSError:
        raise ValueError(f"{ca} holds no certificate") from None
    try:
        context.load_cert_chain(cert, key, password="")  # so that OpenSSL does not prompt
    except OSError:
        raise ValueError(
            f"{cert} and {key} contain no certificate and its key, or the key has a password"
        ) from None
    return context


def _open(file: Path) -> BinaryIO:
    try:
        return file.open("rb")
    except OSError as error:
        raise ValueError(f"cannot read {file}: {error.strerror}") from None


def _ca_validities(file: Path) -> list[Validity]:
    """Return the validity of each CA certificate in a file."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(file)
    except OSError:
        raise ValueError(f"{file} holds no certificate") from None
    return [_validity(each) for each in context.get_ca_certs()]


def _validity(decoded: Mapping[str, Any]) -> Validity:
    """Return the validity of a certificate in the form that :mod:`ssl` decodes."""
    subject = dict(field for part in decoded["subject"] for field in part)
    start, end = (ssl.cert_time_to_seconds(decoded[each]) for each in ("notBefore", "notAfter"))
    return Validity(subject.get("commonName", ""), start, end)
