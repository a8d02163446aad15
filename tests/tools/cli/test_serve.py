"""What `paxoskv serve` does when it cannot serve."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import needs_rocksdict

from .shell import command

pytestmark = pytest.mark.processes

PAXOSKV = f"{sys.executable} -m paxoskv"


@pytest.fixture
def taken() -> Iterator[str]:
    """Return an address on which somebody else listens."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def fails(line: str) -> str:
    """Return what a line for the shell says that ends with exit code 6."""
    done = subprocess.run(
        ["sh", "-c", line], capture_output=True, text=True, timeout=30, check=False
    )
    assert (done.returncode, done.stdout) == (6, "")
    return done.stderr


def test_a_port_in_use_leaves_the_directory_usable(tmp_path: Path, taken: str) -> None:
    assert command("init", str(tmp_path / "demo"), taken).code == 0
    before = sorted((tmp_path / "demo/1").iterdir())
    assert "cannot listen" in fails(f"exec {PAXOSKV} serve {tmp_path}/demo/1 --memory")
    assert sorted((tmp_path / "demo/1").iterdir()) == before, "it is not marked as served"


@needs_rocksdict
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the address space")
@pytest.mark.parametrize("what", ["serve {}/1", "init {}/new 127.0.0.1:3331"])
def test_too_little_address_space(tmp_path: Path, what: str) -> None:
    assert command("init", str(tmp_path / "demo"), "127.0.0.1:3331").code == 0
    said = fails(f"ulimit -v 300000; exec {PAXOSKV} {what.format(tmp_path / 'demo')}")
    assert "too little memory" in said
