"""The certificates of a run: full ones for acceptors, clients and HTTPS, and limited ones."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path

from bench.harness.certificates import certify, make_ca
from paxoskv._base.rights import Rights

from .keys import HTTP, UNRECORDED

LIMITED = {
    "application": Rights(("",), ("e", "g", "hot", "warm", UNRECORDED)),
    "reader": Rights(("",)),
    "gateway": Rights((".gateway/tokens/",), (HTTP, ".gateway/sessions/", ".gateway/shadows/")),
}
"""The rights of each role. Without the feature, these certificates are full ones."""


@dataclass(frozen=True)
class Tls:
    """The certificates in a directory. If ``directory`` is None, there is no TLS."""

    directory: Path | None = None

    @classmethod
    def create(cls, directory: Path, *, rights: bool = False) -> Tls:
        """Issue the certificates."""
        directory.mkdir()
        ca = make_ca(directory, "ca")
        for name in ("acceptor", "client", "https"):
            certify(ca, name)
        client_ca = make_ca(directory, "client-ca")
        for name, granted in LIMITED.items():
            if rights:
                certify(client_ca, name, address=",".join(f"URI:{uri}" for uri in granted.uris()))
            else:
                certify(ca, name)
        make_ca(directory, "spare")
        return cls(directory)

    def toggle_spare_ca(self) -> None:
        """Add an unused CA to the CA file, or remove it, which makes servers drop connections."""
        assert self.directory
        ca, new = self.directory / "ca.pem", self.directory / "ca.new"
        trusted, spare = ca.read_text(), (self.directory / "spare.pem").read_text()
        new.write_text(trusted.replace(spare, "") if spare in trusted else trusted + spare)
        new.replace(ca)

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
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        context.load_cert_chain(self.directory / f"{name}.pem", self.directory / f"{name}.key")
        return context
