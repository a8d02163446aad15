"""The certificates of a run: full ones for acceptors, clients and HTTPS, and limited ones."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from bench.harness.certificates import Files, certify, make_ca
from paxoskv._base.rights import Rights
from paxoskv.net.tls import reloading_context

from .keys import BANK, HTTP, UNRECORDED

LIMITED = {
    "application": Rights(("",), ("e", "g", "hot", "warm", UNRECORDED)),
    "reader": Rights(("",)),
    "gateway": Rights(
        (".gateway/tokens/",), (HTTP, BANK, ".gateway/sessions/", ".gateway/shadows/")
    ),
}
"""The rights of each role. Without the feature, these certificates are full ones."""

_FULL = "acceptor", "client", "https"
_DAYS = -360, 5  # due for renewal, so that each renewal replaces the open connections


def _certify_twice(ca: Files, name: str, address: str = "IP:127.0.0.1") -> None:
    """Issue NAME.pem and NAME.next. They share a key, so that a process can start at any time."""
    file = certify(ca, name, address=address, days=_DAYS).cert
    old = x509.load_pem_x509_certificate(file.read_bytes())
    dates = old.not_valid_before_utc, old.not_valid_after_utc
    new = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), 1, *dates, [*old.extensions]
    )
    key: Any = load_pem_private_key(ca.key.read_bytes(), None)
    file.with_suffix(".next").write_bytes(new.sign(key, SHA256()).public_bytes(Encoding.PEM))


@dataclass(frozen=True)
class Tls:
    """The certificates in a directory. If ``directory`` is None, there is no TLS."""

    directory: Path | None = None

    @classmethod
    def create(cls, directory: Path, *, rights: bool = False) -> Tls:
        """Issue the certificates."""
        directory.mkdir()
        ca = make_ca(directory, "ca")
        for name in _FULL:
            _certify_twice(ca, name)
        client_ca = make_ca(directory, "client-ca")
        for name, granted in LIMITED.items():
            if rights:
                _certify_twice(client_ca, name, ",".join(f"URI:{uri}" for uri in granted.uris()))
            else:
                _certify_twice(ca, name)
        make_ca(directory, "spare")
        return cls(directory)

    def toggle_spare_ca(self) -> None:
        """Add an unused CA to the CA file, or remove it, which makes servers drop connections."""
        assert self.directory
        ca, new = self.directory / "ca.pem", self.directory / "ca.new"
        trusted, spare = ca.read_text(), (self.directory / "spare.pem").read_text()
        new.write_text(trusted.replace(spare, "") if spare in trusted else trusted + spare)
        new.replace(ca)

    def renew(self) -> None:
        """Swap each certificate with its other one."""
        assert self.directory
        for name in *_FULL, *LIMITED:
            cert, other = self.directory / f"{name}.pem", self.directory / f"{name}.next"
            previous = cert.read_bytes()
            other.replace(cert)
            other.write_bytes(previous)

    def options(self, name: str) -> list[str]:
        """Return the command-line options of an "acceptor", a "client", or a limited role."""
        if self.directory is None:
            return []
        files = {"ca": "ca.pem", "cert": f"{name}.pem", "key": f"{name}.key"}
        if name == "acceptor":
            files["client-ca"] = "client-ca.pem"
        return [f"--{option}={self.directory / file}" for option, file in files.items()]

    def context(self, name: str = "client") -> ssl.SSLContext | None:
        """Return the ``ssl_context`` of a client."""
        if self.directory is None:
            return None
        files = "ca.pem", f"{name}.pem", f"{name}.key"
        return reloading_context(*(self.directory / each for each in files))
