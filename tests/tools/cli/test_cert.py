"""`paxoskv cert` makes certificates that strict clients accept, and never replaces a CA."""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from bench.harness.certificates import make_ca
from bench.harness.cluster import PAXOSKV
from paxoskv.net.tls import Certificates
from tests.conftest import needs_openssl

from .shell import command


def contents(folder: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in folder.iterdir()}


def check_strictly(folder: Path, name: str, host: str) -> None:
    """Shake hands as both server and client, with the defaults of Python 3.13 and later."""
    contexts = []
    for purpose in (ssl.Purpose.SERVER_AUTH, ssl.Purpose.CLIENT_AUTH):
        context = ssl.create_default_context(purpose, cafile=folder / "ca.pem")
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.verify_mode = ssl.CERT_REQUIRED
        context.hostname_checks_common_name = False
        context.load_cert_chain(folder / f"{name}.pem", folder / f"{name}.key")
        contexts.append(context)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = contexts[0].wrap_bio(down, up, server_hostname=host)
    server = contexts[1].wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert server.getpeercert() == client.getpeercert()


@pytest.mark.parametrize(
    ("name", "host"),
    [
        ("kv-0", "kv-0"),
        ("10.0.0.1", "10.0.0.1"),
        ("::1", "::1"),
        ("KV.example.", "kv.example"),
        ("bücher.example", "bücher.example"),
        ("*.kv.prod.svc", "kv-2.kv.prod.svc"),
        (".".join(["long" * 10] * 3), ".".join(["long" * 10] * 3)),
    ],
)
def test_a_certificate_is_valid_for_its_host_only(tmp_path: Path, name: str, host: str) -> None:
    folder = tmp_path / "new/tls"
    assert command("cert", str(folder), name).code == 0
    assert {*contents(folder)} == {"ca.pem", "ca.key", f"{name}.pem", f"{name}.key"}
    assert {each.stat().st_mode & 0o777 for each in folder.glob("*.key")} == {0o600}
    check_strictly(folder, name, host)
    Certificates(folder / "ca.pem", folder / f"{name}.pem", folder / f"{name}.key", host)
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        check_strictly(folder, name, "other.example")


def test_a_renewal_keeps_the_ca_and_who_may_read_the_key(tmp_path: Path) -> None:
    assert "made a new CA" in command("cert", str(tmp_path), "one", "two").error
    before, key = contents(tmp_path), tmp_path / "one.key"
    owner = 12345 if os.getuid() == 0 else os.getuid()
    os.chown(key, owner, -1)
    key.chmod(0o640)
    done = command("cert", str(tmp_path), "one")
    assert (done.code, done.error) == (0, "")
    changed = {name for name, data in contents(tmp_path).items() if data != before[name]}
    assert changed == {"one.pem", "one.key"}
    assert (key.stat().st_uid, key.stat().st_mode & 0o777) == (owner, 0o640)
    check_strictly(tmp_path, "one", "one")


@pytest.mark.parametrize(
    ("damage", "name", "code", "message"),
    [
        (lambda tls: (tls / "ca.key").unlink(), "one", 6, "ca.key is missing"),
        (lambda tls: (tls / "ca.pem").unlink(), "one", 6, "ca.pem is missing"),
        (lambda tls: (tls / "ca.pem").write_text(""), "one", 6, "holds no certificate"),
        (lambda tls: (tls / "ca.key").write_text(""), "one", 6, "holds no key"),
        (lambda tls: (tls / "one.key").replace(tls / "ca.key"), "one", 6, "is not the key of"),
        (lambda _: None, "ca", 6, "the CA's own files"),
        (lambda _: None, "CA", 6, "the CA's own files"),
        (lambda _: None, "./ca", 2, "no host name"),
        (lambda _: None, "kv-0:3331", 2, "without a port"),
        (lambda _: None, "a,b", 2, "no host name"),
        (lambda _: None, "", 2, "no host name"),
    ],
)
def test_a_refusal_changes_nothing(
    tmp_path: Path, damage: Callable[[Path], object], name: str, code: int, message: str
) -> None:
    command("cert", str(tmp_path), "one")
    damage(tmp_path)
    before = contents(tmp_path)
    done = command("cert", str(tmp_path), "first", name)
    assert (done.code, message in done.error) == (code, True), done.error
    assert contents(tmp_path) == before


@needs_openssl
def test_a_ca_from_openssl_is_used_until_it_expires(tmp_path: Path) -> None:
    ca = make_ca(tmp_path, "ca")
    ca.cert.write_text(make_ca(tmp_path, "other").cert.read_text() + ca.cert.read_text())
    assert command("cert", str(tmp_path), "one").code == 0
    check_strictly(tmp_path, "one", "one")
    make_ca(tmp_path, "ca", days=(-2, -1))
    done = command("cert", str(tmp_path), "one")
    assert (done.code, "ca.pem has expired" in done.error) == (6, True)


@pytest.mark.processes
def test_runs_at_the_same_time_share_one_ca(tmp_path: Path) -> None:
    names = "one", "two", "three"
    runs = [subprocess.Popen([*PAXOSKV, "cert", tmp_path, name, "all"]) for name in names]
    assert [each.wait() for each in runs] == [0, 0, 0]
    for name in (*names, "all"):
        check_strictly(tmp_path, name, name)


@pytest.mark.processes
def test_without_cryptography_it_says_what_to_install(tmp_path: Path) -> None:
    (tmp_path / "cryptography.py").write_text("raise ImportError('hidden')")
    done = subprocess.run(
        [sys.executable, "-m", "paxoskv", "cert", tmp_path / "tls", "one"],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, "pip install cryptography." in done.stderr) == (6, True)
    assert not (tmp_path / "tls").exists()
