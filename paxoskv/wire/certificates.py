"""Certificate files: loading them, checking that members can use them, and when they expire."""

from __future__ import annotations

import re
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

_NOTICE: Final = 30 * 86400.0
_NOTICE_SHARE: Final = 0.1
"""A certificate is near its end in its last 30 days, or in the last tenth of its lifetime if that
is shorter. So one that lives for a day and is renewed in time never causes a warning."""

_PEM: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----([^-]*)-----END")

# Results of OpenSSL's verification, X509_V_ERR_*.
_NOT_YET_VALID: Final = 9
_EXPIRED: Final = 10
_WRONG_PURPOSE: Final = 26
_WRONG_HOST: Final = 62, 64
_UNKNOWN_ISSUER: Final = 2, 7, 18, 19, 20, 21


class Validity(NamedTuple):
    """When a certificate is valid.

    Attributes:
        name: the common name of its subject.
        start, end: seconds since 1970.
    """

    name: str
    start: float
    end: float

    def is_near_end(self, now: float) -> bool:
        """Return whether it is time to replace the certificate, or past that time."""
        return self.end - now < min(_NOTICE, _NOTICE_SHARE * (self.end - self.start))


class Credentials:
    """What the certificate files of an acceptor held at one moment.

    Args:
        ca: the file with the certificates of the CAs. Only what they signed is trusted.
        cert: the file with the acceptor's own certificate. Those of intermediate CAs follow.
        key: the file with the key of that certificate, without a password.
        host: the host of the acceptor's address. The files must let a member connect to it there.
            None: this is not checked, and the end of its own certificate is not known.

    Attributes:
        client, server: the contexts for outgoing and incoming connections.
        trusted: the certificates in ``ca``, in a form that can be compared.

    Raises:
        ValueError: a file cannot be used. The message names it, and says what to do.
    """

    def __init__(self, ca: Path, cert: Path, key: Path, host: str | None) -> None:
        self._ca, self._cert = ca, cert
        with _open(ca) as file:
            self.trusted = frozenset(b"".join(each.split()) for each in _PEM.findall(file.read()))
        self.client = client_context(ca, cert, key)
        self.server = _load(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ca, cert, key)
        self.server.verify_mode = ssl.CERT_REQUIRED
        self.server.num_tickets = 0  # nobody resumes a session
        self._validities = {ca: _authorities(ca), cert: _authorities(cert)}
        if host is not None:
            self._validities[cert].append(self._connect_to_itself(host))

    def expiry(self) -> dict[str, float]:
        """Return when the first certificate in "ca" and in "cert" ends, in seconds since 1970."""
        files = {"ca": self._validities[self._ca], "cert": self._validities[self._cert]}
        return {name: min(each.end for each in found) for name, found in files.items() if found}

    def warnings(self) -> list[str]:
        """Return a warning for each file with a certificate that has expired or soon will."""
        now, found = time.time(), []
        for file, validities in self._validities.items():
            ending = [each for each in validities if each.is_near_end(now)]
            if not ending:
                continue
            first = min(ending, key=lambda each: each.end)
            expires = "has expired" if first.end < now else "expires"
            date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(first.end))
            remedy = "renew it" if file == self._cert else "replace that CA, or remove it if unused"
            found.append(
                f"the certificate {first.name!r} in {file} {expires} at {date}, after which new "
                f"connections that need it fail; {remedy}, and send SIGHUP"
            )
        return found

    def _connect_to_itself(self, host: str) -> Validity:
        """Do in memory the handshake of two members. Return the validity of the certificate.

        Members use one certificate as servers and as clients, so OpenSSL checks here all that it
        will check between them: dates, purposes, the name and the chain up to a CA.

        Raises:
            ValueError: the handshake fails.
        """
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        try:
            client = self.client.wrap_bio(back, there, server_hostname=host)
            server = self.server.wrap_bio(there, back, server_side=True)
            for side in (client, server) * 3:  # TLS 1.2, or a retried hello, takes three turns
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
                if ended := [each.name for each in validities if each.end < now]:
                    return (
                        f"or its CA has expired, as {ended[0]!r} in {file} has; renew them, or "
                        "correct the clock of this machine"
                    )
            return "has expired; renew it, or correct the clock of this machine"
        if code == _NOT_YET_VALID:
            return "or its CA is not valid yet; correct the clock of this machine, or wait"
        if code == _WRONG_PURPOSE:
            return (
                "is not for both servers and clients, but acceptors connect to each other with it; "
                "issue one with extendedKeyUsage=serverAuth,clientAuth, or with no such limit"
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
    """Return the context of a client. The arguments and errors are those of `Credentials`."""
    return _load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ca, cert, key)


def _load(context: ssl.SSLContext, ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    for file in (ca, cert, key):
        _open(file).close()  # the errors below do not name it
    try:
        context.load_verify_locations(ca)
    except OSError:
        raise ValueError(f"{ca} holds no certificate") from None
    try:
        context.load_cert_chain(cert, key, password="")  # so that OpenSSL asks for none
    except OSError:
        raise ValueError(
            f"{cert} and {key} are no certificate and its key, or the key has a password"
        ) from None
    return context


def _open(file: Path) -> BinaryIO:
    try:
        return file.open("rb")
    except OSError as error:
        raise ValueError(f"cannot read {file}: {error.strerror}") from None


def _authorities(file: Path) -> list[Validity]:
    """Return the validity of each CA certificate in a file."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(file)
    except OSError:
        raise ValueError(f"{file} holds no certificate") from None
    return [_validity(each) for each in context.get_ca_certs()]


def _validity(decoded: Mapping[str, Any]) -> Validity:
    """Return the validity of a certificate, given as :mod:`ssl` decodes it."""
    subject = dict(field for part in decoded["subject"] for field in part)
    start, end = (ssl.cert_time_to_seconds(decoded[each]) for each in ("notBefore", "notAfter"))
    return Validity(subject.get("commonName", ""), start, end)
