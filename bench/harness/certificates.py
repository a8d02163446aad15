"""A CA and one certificate for all members and clients, made by the ``openssl`` command."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

import trio

CA: Final = "ca.pem"
CERT: Final = "cert.pem"
KEY: Final = "key.pem"
"""The names of the files. The Go client of etcd uses them too."""

_REQUEST: Final = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"


async def create(directory: Path) -> None:
    """Create the files in a directory. The certificate is valid for 127.0.0.1."""
    ca = f"-subj /CN=ca -addext keyUsage=critical,keyCertSign -keyout ca.key -out {CA}"
    leaf = (
        f"-subj /CN=bench -CA {CA} -CAkey ca.key -keyout {KEY} -out {CERT} "
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE"
    )
    for options in ca, leaf:
        await trio.run_process(f"{_REQUEST} {options}".split(), cwd=directory, capture_stderr=True)


def client_context(directory: str) -> ssl.SSLContext | None:
    """Return the TLS context of a client; None if ``directory`` is empty."""
    if not directory:
        return None
    context = ssl.create_default_context(cafile=Path(directory, CA))
    context.load_cert_chain(Path(directory, CERT), Path(directory, KEY))
    return context
