"""`paxoskv gateway` and `paxoskv dev --gateway`, as an operator uses them."""

from __future__ import annotations

import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest
import trio

from bench.harness.certificates import certify, install, make_ca
from paxoskv import sync
from tests.tools.cli.documents import blocks, run
from tests.tools.cli.shell import command

from .process import rest_of_line, running


def ask(connection: HTTPConnection, method: str, path: str, **headers: str) -> tuple[int, bytes]:
    connection.request(method, f"/v1/{path}", b"x" if method == "PUT" else None, headers)
    response = connection.getresponse()
    return response.status, response.read()


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--listen 0.0.0.0:0", "give --https-cert and --https-key"),
        ("--listen localhost.example:0", "cannot look up localhost.example"),
        ("--listen [::]:0 --anonymous --https-cert a --https-key b", "use tokens"),
        ("--https-cert a", "give both"),
        ("--listen 0.0.0.0:0 --anonymous --insecure --https-cert a --https-key b", "cannot read a"),
    ],
)
def test_an_unsafe_or_broken_start_is_refused(
    options: str, advice: str, nobody: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trio, "run", lambda *_: pytest.fail("it would listen"))
    done = command("gateway", *options.split(), cluster=[nobody])
    assert (done.code, advice in done.error) == (2, True), done.error


@pytest.mark.processes
def test_https_with_a_reload_and_a_clean_stop(
    tmp_path: Path, paxoskv_cluster: sync.LocalCluster
) -> None:
    def connect(ca: Path) -> closing[HTTPSConnection]:
        context = ssl.create_default_context(cafile=ca)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return closing(HTTPSConnection(address, context=context, timeout=60))

    old, new = (certify(make_ca(tmp_path, f"{name}-ca"), name) for name in ("old", "new"))
    _, cert, key = install(tmp_path / "live", old)
    cluster = paxoskv_cluster.addresses
    secret = command("token", "add", "app", "--write", "a", cluster=cluster).output.decode().strip()
    token = {"X-Consul-Token": secret}
    options = f"--listen 127.0.0.1:0 --https-cert {cert} --https-key {key} --cluster {cluster[0]}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(notify := str(tmp_path / "n"))
        with running("gateway", *options.split(), NOTIFY_SOCKET=notify) as process:
            address = rest_of_line(process, "listening on https://")
            assert systemd.recv(100) == b"READY=1"
            with connect(old.ca) as first, connect(old.ca) as second, connect(new.ca) as third:
                assert ask(first, "PUT", "kv/a")[0] == 403
                assert ask(first, "PUT", "kv/a", **token) == (200, b"true")
                assert b"%d" % (2**50 + 2) in ask(first, "GET", "kv/a", **token)[1]
                first.request("GET", f"/v1/kv/a?index={2**50 + 2}&raw", headers=token)

                key.write_text("half written")
                process.send_signal(signal.SIGHUP)
                assert str(key) in rest_of_line(process, "keeps certificates from before")
                assert ask(second, "GET", "status/leader")[0] == 200
                install(tmp_path / "live", new)
                process.send_signal(signal.SIGHUP)
                rest_of_line(process, "read the certificates again")
                assert ask(third, "GET", "kv/a?raw", **token) == (200, b"x")

                process.terminate()
                assert first.getresponse().read() == b"x"
                assert (process.stdout.read(), process.wait()) == ("", 0)
                assert systemd.recv(100) == b"STOPPING=1"


@pytest.mark.slow
def test_dev_adds_an_anonymous_gateway(tmp_path: Path) -> None:
    pytest.importorskip("rocksdict")
    with running("dev", str(tmp_path / "dev"), "--port", "0", "--gateway") as process:
        cluster = rest_of_line(process, "export PAXOSKV_CLUSTER=")
        with closing(HTTPConnection(rest_of_line(process, "export CONSUL_HTTP_ADDR="))) as http:
            assert ask(http, "PUT", "kv/a") == (200, b"true")
            assert ask(http, "GET", "kv/a", Host="rebound.example")[0] == 403
            assert command("get", "--raw", "a", cluster=[cluster]).output == b"x"
            process.terminate()
            assert (process.stdout.read(), process.wait()) == ("", 0)


@pytest.mark.slow
def test_the_example_prints_what_the_page_shows(tmp_path: Path) -> None:
    pytest.importorskip("rocksdict")
    if not shutil.which("curl"):
        pytest.skip("curl is not installed")
    examples = "".join(blocks("docs/gateway.md", "console"))
    steps = re.findall(r"(?m)^\$ (.*)\n((?:[^$].*\n)*)", examples)
    commands = [command + "; echo" * bool(shown) for command, shown in steps]
    script = "\n".join(["paxoskv dev --gateway 2> /dev/null", *commands])
    assert run(script, tmp_path) == "".join(shown for _, shown in steps)


@pytest.mark.slow
def test_other_commands_do_not_import_the_gateway() -> None:
    code = "import sys, paxoskv.tools.cli; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"paxoskv.tools.gateway.server", "paxoskv.tools.gateway.tokens", "h11"} & {*modules}
