"""The certificates of a run: one CA, and one each for all acceptors, all clients, and HTTPS."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path

from bench.harness.certificates import certify, make_ca


@dataclass(frozen=True)
class Tls:
    """The certificates in a directory. If ``directory`` is None, there is no TLS."""

    directory: Path | None = None

    @classmethod
    def create(cls, directory: Path) -> Tls:
        """Issue the certificates."""
        directory.mkdir()
        ca = make_ca(directory, "ca")
        for name in ("acceptor", "client", "https"):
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
        """Return the command-line options of an "acceptor" or a "client"."""
        if self.directory is None:
            return []
        files = {"ca": "ca.pem", "cert": f"{name}.pem", "key": f"{name}.key"}
        return [f"--{option}={self.directory / file}" for option, file in files.items()]

    def context(self) -> ssl.SSLContext | None:
        """Return the ``ssl_context`` of a client."""
        if self.directory is None:
            return None
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        context.load_cert_chain(self.directory / "client.pem", self.directory / "client.key")
        return context
