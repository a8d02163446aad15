"""Certificate files mean to paxoskv what they mean to OpenSSL."""

from __future__ import annotations

import ssl
from textwrap import indent

import pytest

from bench.harness.certificates import certify, make_ca
from paxoskv.net.certificates import Credentials, Files
from tests.conftest import needs_openssl

pytestmark = needs_openssl

EDITS = {
    "commented out": lambda text: indent(text, "#"),
    "first line commented out": lambda text: "# " + text,
    "indented": lambda text: indent(text, "  "),
    "body indented": lambda text: indent(text, "  ", lambda line: "-" not in line),
    "body commented out": lambda text: indent(text, "#", lambda line: "-" not in line),
    "CRLF": lambda text: text.replace("\n", "\r\n"),
    "CR": lambda text: text.replace("\n", "\r") + "\n",
    "trailing blanks": lambda text: text.replace("\n", " \t\n"),
    "BOM": lambda text: "\ufeff" + text,
    "BOM after a blank line": lambda text: "\n\ufeff" + text,
    "title": lambda text: "Équipe\n======\n" + text,
    "remark": lambda text: text.replace("\n", " revoked\n", 1),
    "no final newline": str.rstrip,
    "twice": lambda text: text * 2,
    "trusted": lambda text: text.replace(" CERT", " TRUSTED CERT"),
    "old label": lambda text: text.replace(" CERT", " X509 CERT"),
    "unknown label": lambda text: text.replace(" CERT", " REVOKED CERT"),
    "truncated": lambda text: text[:200] + "\n",
    "double spaced": lambda text: text.replace("\n", "\n\n"),
}


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pem")
    return certify(make_ca(folder, "ca"), "own"), make_ca(folder, "a"), make_ca(folder, "b")


def load(made, folder, text):
    (folder / "clients.pem").write_bytes(text.encode())
    return Credentials(Files(*made[0], folder / "clients.pem"), None)


@pytest.mark.parametrize("edit", EDITS)
def test_the_same_cas_are_found(made, tmp_path, edit):
    plain, edited = made[1].ca.read_text(), EDITS[edit](made[2].ca.read_text())
    for text in plain + edited, edited + plain:
        (tmp_path / "it").write_bytes(text.encode())
        try:
            expected = ssl.create_default_context(cafile=tmp_path / "it").get_ca_certs(True)
        except ssl.SSLError:
            with pytest.raises(ValueError, match=r"clients\.pem.*(damaged|restore it)"):
                load(made, tmp_path, text)
        else:
            loaded = load(made, tmp_path, text)
            assert loaded.client_cas == {*expected}
            is_hidden = edit in {"indented", "CR", "BOM after a blank line", "remark"}
            assert len(loaded.warnings()) == is_hidden


def test_a_ca_that_only_openssl_finds_is_not_trusted(made, tmp_path):
    """OpenSSL cuts lines after 254 bytes."""
    with pytest.raises(ValueError, match="ambiguous"):
        load(made, tmp_path, made[1].ca.read_text() + "#" * 254 + made[2].ca.read_text())


def test_the_last_client_ca_can_be_commented_out(made, tmp_path):
    assert not load(made, tmp_path, "\ufeff" + indent(made[1].ca.read_text(), "# ")).client_cas


def test_a_refused_client_ca_is_named_with_its_reason(made, tmp_path):
    own, root, _ = made
    for file, name, reason in (
        (own.cert, "own", "is not a CA"),
        (own.ca, "ca", "is also in"),
        (make_ca(tmp_path, "sub", root).cert, "sub", "is an intermediate CA"),
        (make_ca(tmp_path, "ca").cert, "ca", "has the same subject"),
    ):
        with pytest.raises(ValueError, match=f"'{name}', number 2 in .*, {reason}"):
            load(made, tmp_path, root.ca.read_text() + file.read_text())
