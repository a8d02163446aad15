"""No slip in a renewal, and no replacement of the CAs, silently changes who may do what."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from cryptography import x509

from bench.harness.certificates import certify, make_ca
from paxoskv import Denied, ProtocolError
from tests.conftest import needs_openssl
from tests.tools.cli.documents import ROOT, run
from tests.tools.cli.shell import command

from .clusters import tls_member


def cert(folder, *arguments):
    done = command("cert", str(folder), *arguments)
    assert done.code == 0
    return done.error


def delete(folder, pattern):
    for file in folder.glob(pattern):
        file.unlink()


@pytest.fixture
def tls(tmp_path):
    folder = tmp_path / "tls"
    cert(folder, "127.0.0.1", "admin")
    cert(folder, "billing", "--write", "billing/")
    return folder


@pytest.mark.parametrize("deleted", ["nothing", "billing.*", "client-ca.*", "*ca.*"])
@pytest.mark.parametrize("name", ["biling", "billing.pem"])
def test_a_new_full_certificate_needs_the_option(tls, deleted, name):
    delete(tls, deleted)
    before = {each: each.read_bytes() for each in tls.iterdir()}
    done = command("cert", str(tls), "admin", name)
    assert (done.code, f"{name}.pem would be a new full" in done.error) == (2, True)
    assert {each: each.read_bytes() for each in tls.iterdir()} == before
    cert(tls, "admin")
    assert not cert(tls, "kv-3", "admin", "--full")


@needs_openssl
def test_a_certificate_from_an_unknown_ca_is_not_taken_for_a_full_one(tls):
    certify(make_ca(tls, "team"), "bare")
    assert command("cert", str(tls), "bare").code == 2


@needs_openssl
@pytest.mark.parametrize(("name", "added"), [("kv-0", []), ("one", ["one"]), ("kv@one", [])])
def test_a_renewal_keeps_the_hosts_that_another_tool_has_named(tmp_path, name, added):
    files = certify(make_ca(tmp_path, "ca"), name, address="DNS:kv-0,IP:127.0.0.1")
    for _ in range(2):
        cert(tmp_path, name)
    renewed = x509.load_pem_x509_certificate(files.cert.read_bytes())
    find = renewed.extensions.get_extension_for_class
    hosts = [str(each.value) for each in find(x509.SubjectAlternativeName).value]
    assert hosts == ["kv-0", "127.0.0.1", *added]
    assert x509.ExtendedKeyUsageOID.SERVER_AUTH in find(x509.ExtendedKeyUsage).value


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["billing", "--full"], 6, "is a limited certificate"),
        (["--full", "--read-all"], 2, "give either"),
        (["damaged"], 6, "rights are unknown"),
    ],
)
def test_a_limited_certificate_never_becomes_full(tls, arguments, code, message):
    delete(tls, "*ca.*")
    (tls / "damaged.pem").write_text("")
    before = {each: each.read_bytes() for each in tls.iterdir()}
    done = command("cert", str(tls), "first", *arguments)
    assert (done.code, message in done.error) == (code, True)
    assert {each: each.read_bytes() for each in tls.iterdir()} == before


async def writable(member, name):
    """Return which of three keys a new connection with this certificate may write."""
    keys = ["billing/k", "search/k", "k"]
    async with member.client(name) as kv:
        for key in [*keys]:
            try:
                await kv.put(key, 1)
            except Denied:
                keys.remove(key)
    return keys


def steps(heading: str) -> list[str]:
    """Return the blocks of commands in a section of the manual."""
    rest = (ROOT / "docs/security.md").read_text().partition(f"## {heading}\n")[2]
    return re.findall(r"```sh\n(.*?)```", rest.partition("\n## ")[0], re.DOTALL)


@pytest.mark.processes
def test_the_manual_renews_every_certificate_and_makes_no_other(tls, tmp_path):
    renew, _ = steps("Renew a certificate")
    cert(tls, "night shift", "cache", "--read-all")
    before = {file.name: file.read_text() for file in tls.glob("*.pem")}
    run(f"PATH={Path(sys.executable).parent}:$PATH\n{renew}", tmp_path)
    after = {file.name: file.read_text() for file in tls.glob("*.pem")}
    assert after.keys() == before.keys()
    assert {name for name in after if after[name] == before[name]} == {"ca.pem", "client-ca.pem"}


@pytest.mark.processes
async def test_the_manual_revokes_a_limited_certificate(tls, tmp_path):
    trust_both, trust_new, add_team = steps("Revoke a certificate")
    cert(tls, "app", "backup", "--read-all")
    run(f"cp tls/* .\n{add_team}cp teams/search/search.* .", tmp_path)
    run("for file in billing.*; do cp $file stolen-$file; done", tmp_path)
    async with tls_member(tmp_path) as member:
        for step in trust_both, "cp tls/billing.* .", trust_new:
            assert await writable(member, "stolen-billing") == ["billing/k"]
            run(step, tmp_path)
            member.certificates.reload()
            for name in "billing", "search":
                assert await writable(member, name) == [f"{name}/k"], step
        with pytest.raises(ProtocolError, match="unknown ca"):
            await writable(member, "stolen-billing")
    assert (tls / "billing.key").read_text() != (tmp_path / "stolen-billing.key").read_text()


@pytest.mark.processes
async def test_the_manual_replaces_both_cas(tls, tmp_path):
    """``tmp_path`` has the files that the member and its clients use."""
    make, trust_both, trust_new = steps("Replace the CA")
    cert(tls, "night shift", "--read-all")
    cert(tmp_path / "teams/search", "search", "--write", "search/")
    rights = {
        "admin": ["billing/k", "search/k", "k"],
        "billing": ["billing/k"],
        "search": ["search/k"],
        "night shift": [],
    }
    before = """
        cp tls/* teams/search/search.* .
        cat teams/search/client-ca.pem >> client-ca.pem
        for file in admin.* billing.*; do cp $file stolen-$file; done
    """
    run(before, tmp_path)
    hand_out = [f"cp new/'{name}'.* ." for name in ("billing", "127.0.0.1", "admin", "night shift")]
    async with tls_member(tmp_path) as member:
        for step in make, trust_both, *hand_out, trust_new:
            run(f"PATH={Path(sys.executable).parent}:$PATH\n{step}", tmp_path)
            member.certificates.reload()
            assert {name: await writable(member, name) for name in rights} == rights, step
        cert(tls, "billing")  # later renewals come from the new CA
        run("cp tls/billing.* .", tmp_path)
        assert await writable(member, "billing") == rights["billing"]
        for name in "stolen-admin", "stolen-billing":
            with pytest.raises(ProtocolError, match="unknown ca"):
                await writable(member, name)
