"""The programs of the system that these tests use, and certificates."""

from __future__ import annotations

import ipaddress
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest

from bench.harness.certificates import Files, certify, make_ca


def run(*command: str | Path) -> str:
    """Run a program and return its output. Fail the test if it is not installed, or refuses."""
    if shutil.which(command[0]) is None:
        pytest.fail(f"this test needs {command[0]}, which is not installed", pytrace=False)
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    if done.returncode:
        pytest.fail(f"`{' '.join(map(str, command))}` failed: {done.stderr.strip()}", pytrace=False)
    return done.stdout


class Security:
    """What acceptors and clients need for TLS.

    Args:
        folder: where to make a CA and its certificates. None: there is no TLS.
    """

    def __init__(self, folder: Path | None) -> None:
        self._ca: Files | None = None
        self._issued: dict[tuple[str, ...], Files] = {}
        if folder is not None:
            folder.mkdir()
            self._ca = make_ca(folder, "ca")

    def options(self, *hosts: str) -> list[str]:
        """Return the options of a command, with a certificate for these names and IP addresses."""
        return [] if self._ca is None else [*self._files(hosts or ("127.0.0.1",)).options]

    def context(self) -> ssl.SSLContext | None:
        """Return the ``ssl_context`` of a client."""
        if self._ca is None:
            return None
        ca, cert, key = self._files(("client",))
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(cert, key)
        return context

    def _files(self, hosts: tuple[str, ...]) -> Files:
        assert self._ca is not None
        if hosts not in self._issued:
            names = ",".join(map(_alternative_name, hosts))
            self._issued[hosts] = certify(self._ca, f"host-{len(self._issued)}", address=names)
        return self._issued[hosts]


def _alternative_name(host: str) -> str:
    try:
        return f"IP:{ipaddress.ip_address(host)}"
    except ValueError:
        return f"DNS:{host}"
