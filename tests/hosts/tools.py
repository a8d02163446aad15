"""The programs of the system that these tests use, and certificates."""

from __future__ import annotations

import ipaddress
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest


def run(*command: str | Path, cwd: Path | None = None) -> str:
    """Run a program and return its output. Fail the test if it is not installed, or refuses."""
    if shutil.which(command[0]) is None:
        pytest.fail(f"this test needs {command[0]}, which is not installed", pytrace=False)
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=60)
    if done.returncode:
        pytest.fail(f"`{' '.join(map(str, command))}` failed: {done.stderr.strip()}", pytrace=False)
    return done.stdout


class Security:
    """What acceptors and clients need for TLS.

    Args:
        folder: where to make a CA and its certificates. None: there is no TLS.
    """

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        if folder is not None:
            folder.mkdir()
            self._certify("ca", "-addext", "keyUsage=critical,keyCertSign")

    def options(self, *hosts: str) -> list[str]:
        """Return the options of a command, with a certificate for these names and IP addresses."""
        if self._folder is None:
            return []
        ca, cert, key = self._files(hosts or ("127.0.0.1",))
        return ["--ca", ca, "--cert", cert, "--key", key]

    def context(self) -> ssl.SSLContext | None:
        """Return the ``ssl_context`` of a client."""
        if self._folder is None:
            return None
        ca, cert, key = self._files(("client",))
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(cert, key)
        return context

    def _files(self, hosts: tuple[str, ...]) -> list[str]:
        assert self._folder is not None
        name = "+".join(hosts)
        if not (self._folder / f"{name}.pem").exists():
            self._certify(
                name,
                *("-CA", "ca.pem", "-CAkey", "ca.key"),
                *("-addext", "basicConstraints=critical,CA:FALSE"),
                *("-addext", f"subjectAltName={','.join(map(_alternative_name, hosts))}"),
            )
        return [str(self._folder / file) for file in ("ca.pem", f"{name}.pem", f"{name}.key")]

    def _certify(self, name: str, *options: str) -> None:
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
        subject = "-subj", f"/CN={name.partition('+')[0]}"
        files = "-keyout", f"{name}.key", "-out", f"{name}.pem"
        run(*new.split(), *subject, *files, *options, cwd=self._folder)


def _alternative_name(host: str) -> str:
    try:
        return f"IP:{ipaddress.ip_address(host)}"
    except ValueError:
        return f"DNS:{host}"
