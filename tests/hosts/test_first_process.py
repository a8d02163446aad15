"""As the first process of a container, every command ends on SIGTERM."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from .tools import run

COMMAND = [sys.executable, "-m", "paxoskv"]


def terminated(words: list[str | Path], is_ready: Callable[[Path], bool]) -> int:
    """Run a command as PID 1, send SIGTERM when it is ready for that, and return its exit code."""
    container = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with subprocess.Popen([*container, *COMMAND, *words]) as outer:
        try:
            children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children")
            while not ((pid := children.read_text().strip()) and is_ready(Path("/proc", pid))):
                assert outer.poll() is None
                time.sleep(0.002)
            os.kill(int(pid), signal.SIGTERM)
            return outer.wait(20)
        finally:
            outer.kill()


@pytest.mark.parametrize(
    "words",
    [["watch", "key"], ["get", "key"], ["status"], ["members"], ["lock", "key", "--", "true"]],
)
def test_a_client_ends_while_it_waits(words: list[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, ExitStack() as connections:
        options = ["--cluster", f"127.0.0.1:{silent.getsockname()[1]}", "--timeout", "100"]
        silent.settimeout(60)

        def has_connected(_: Path) -> bool:
            connections.enter_context(silent.accept()[0])
            return True

        assert terminated([words[0], *options, *words[1:]], has_connected) == 143


def test_serve_ends_while_it_loads(tmp_path: Path) -> None:
    run(*COMMAND, "init", tmp_path / "cluster", "127.0.0.1:3331")
    words = ["serve", tmp_path / "cluster/1", "--listen", "127.0.0.1:0"]
    assert terminated(words, lambda process: "cbor2" in (process / "maps").read_text()) in {0, 143}
