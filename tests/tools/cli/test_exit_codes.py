"""A bug exits with 70 and a traceback, and is never mistaken for a damaged disk."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bench.harness.cluster import free_addresses
from paxoskv import Unavailable
from paxoskv.errors import StoreDamaged, StoreError

from .shell import command

PLANTED = """
import ssl, trio
from paxoskv.member.acceptor.host import Host
from paxoskv.tools.cli import main
from paxoskv.errors import StoreDamaged

async def run_maintenance(self):
    await trio.sleep(0.01)
    raise {}("planted")

Host.run_maintenance = run_maintenance
main()
"""


@pytest.mark.processes
@pytest.mark.parametrize(("kind", "code"), [("ssl.SSLEOFError", 70), ("StoreDamaged", 6)])
def test_an_acceptor_that_stops(kind: str, code: int, tmp_path: Path) -> None:
    assert command("init", str(tmp_path / "demo"), str(*free_addresses(1))).code == 0
    serve = [sys.executable, "-c", PLANTED.format(kind), "serve", str(tmp_path / "demo/1")]
    done = subprocess.run(serve, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == code
    assert "planted" in done.stderr
    assert ("Traceback" in done.stderr) == (code == 70)


@pytest.mark.parametrize(
    ("errors", "code"),
    [
        ([StoreDamaged("planted"), StoreDamaged("again"), StoreError("and again")], 6),
        ([Unavailable("planted"), Unavailable("again")], 4),
        ([StoreDamaged("first"), AssertionError("planted")], 70),
        ([KeyboardInterrupt(), KeyError("planted")], 70),
    ],
)
def test_several_errors_at_once(
    errors: list[BaseException], code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise BaseExceptionGroup("outer", [BaseExceptionGroup("inner", errors)])

    monkeypatch.setattr("trio.run", fail)
    done = command("get", "foo", "--cluster", "127.0.0.1:1")
    assert done.code == code
    assert "planted" in done.error
    assert ("Traceback" in done.error) == (code == 70)
