"""The metrics name each client as its certificate does, or by its host."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from shutil import copy

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from paxoskv import open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv._base.tasks import background_nursery
from paxoskv.member.acceptor.host import Host
from paxoskv.member.server.listening import listen
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from tests.rights.clusters import tls_member
from tests.tools.cli.shell import command

from .scraping import scrape

RIGHT = x509.UniformResourceIdentifier("paxoskv:write:")
ODD = 'é"} 1\nfake{a="\\'


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    assert command("cert", str(tmp_path), "127.0.0.1").code == 0
    return tmp_path


def issue(folder: Path, common_name: str, others: list[x509.GeneralName]) -> None:
    ca = x509.load_pem_x509_certificate((folder / "ca.pem").read_bytes())
    copy(folder / "127.0.0.1.key", folder / "client.key")
    ca_key, key = (
        serialization.load_pem_private_key((folder / name).read_bytes(), None)
        for name in ("ca.key", "client.key")
    )
    subject = [x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)] if common_name else []
    now, day = datetime.now(UTC), timedelta(days=1)
    certificate = (
        x509.CertificateBuilder(ca.subject, x509.Name(subject), key.public_key(), 1)
        .not_valid_before(now - day)
        .not_valid_after(now + day)
        .add_extension(x509.SubjectAlternativeName([RIGHT, *others]), critical=not subject)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.public_key()), False)
        .sign(ca_key, hashes.SHA256())
    )
    (folder / "client.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))


@pytest.mark.parametrize(
    ("common_name", "others", "label"),
    [
        ("billing", [x509.DNSName("pod.example")], "billing"),
        ("other", [], "CN=other"),
        (ODD, [], ODD),
        ("", [x509.UniformResourceIdentifier("spiffe://example/web")], "spiffe://example/web"),
        ("", [], "127.0.0.1"),
    ],
)
async def test_with_tls(folder: Path, common_name: str, others: list, label: str) -> None:
    issue(folder, common_name, others)
    async with tls_member(folder, None) as member, member.client("client") as kv:
        await kv.set("key", 0, bytes(5000))
        samples = scrape(member.server).samples
    assert 5000 < samples[f"client_written_bytes_total:{label}"] < 6000
    assert samples[f"client_requests_total:{label}"] == samples["requests_total"]


async def test_without_tls_the_clients_of_a_host_count_together_and_reads_write_nothing() -> None:
    listeners = await listen(Address("127.0.0.1", 0))
    (identity,) = new_cluster([Address(*listeners[0].socket.getsockname())])
    server = Server(Host(identity, Memory()))
    async with background_nursery() as nursery:
        address = await nursery.start(server.serve, listeners)
        for _ in range(2):
            async with open_kv([address]) as kv:
                await kv.get("key")
    samples = scrape(server).samples
    assert samples["client_requests_total:127.0.0.1"] == samples["requests_total"] >= 2
    assert samples["client_written_bytes_total:127.0.0.1"] == 0
