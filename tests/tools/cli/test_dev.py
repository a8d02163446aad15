"""`paxoskv dev`: a durable cluster in one process."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from paxoskv.member.storage.directory import hold_directory
from tests.support.directories import delete, put_at

from .shell import command


class Running(NamedTuple):
    process: subprocess.Popen[str]
    addresses: list[str]
    output: str


@contextmanager
def dev(*args: str, cwd: Path, **environment: str) -> Iterator[Running]:
    """Start `paxoskv dev`, and wait for its export line."""
    with subprocess.Popen(
        [sys.executable, "-m", "paxoskv", "dev", *args],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=cwd,
        env=os.environ | environment,
    ) as process:
        try:
            assert process.stdout is not None
            output = ""
            for line in process.stdout:
                output += line
                if line.startswith("export PAXOSKV_CLUSTER="):
                    break
            else:
                pytest.fail(output)
            yield Running(process, line.strip().partition("=")[2].split(","), output)
        finally:
            process.kill()


def stop(running: Running, number: int) -> tuple[int, str]:
    """Send a signal, and return the exit code and the rest of the output."""
    running.process.send_signal(number)
    output, _ = running.process.communicate(timeout=60)
    return running.process.returncode, output


@pytest.fixture
def in_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep a `dev` that runs in the test process from changing that process."""
    monkeypatch.setattr("paxoskv.tools.cli._dev.defer_full_collections", lambda: None)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    handlers = {n: signal.getsignal(n) for n in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.processes
def test_the_data_survives_any_stop_and_a_change_of_ports(tmp_path: Path) -> None:
    with dev("--port", "0", cwd=tmp_path) as first:
        assert "warning" not in first.output
        assert [each["up"] for each in command("status", cluster=first.addresses).json] == [
            True
        ] * 3
        assert command("put", "k", "1", cluster=first.addresses).code == 0
        assert stop(first, signal.SIGKILL) == (-signal.SIGKILL, "")

    host, _, port = first.addresses[1].partition(":")
    with socket.create_server((host, int(port))), dev(cwd=tmp_path, PAXOSKV_CA="ca.pem") as moved:
        assert f"cannot listen on {first.addresses[1]}" in moved.output
        assert "\nunset PAXOSKV_CA\n" in moved.output
        status = command("status", cluster=moved.addresses[:1]).json
        assert [each["address"] for each in status if each["up"]] == moved.addresses
        assert command("put", "k", "2", cluster=moved.addresses).json[0]["ver"] == 1
        assert stop(moved, signal.SIGINT) == (0, "")

    with dev(str(tmp_path / "paxoskv-dev"), cwd=Path("/")) as last:
        # Another test may have been given one of the ports meanwhile.
        assert last.addresses == first.addresses or "cannot listen" in last.output
        assert command("get", "k", "--raw", cluster=last.addresses).output == b"2"
        assert stop(last, signal.SIGHUP) == (0, "")


@pytest.mark.usefixtures("in_process")
def test_what_it_refuses(tmp_path: Path) -> None:
    def refusal(path: Path, *args: str) -> str:
        before = sorted(tmp_path.rglob("*"))
        done = command("dev", str(path), *args)
        assert (done.code, done.output) == (6, b"")
        assert sorted(tmp_path.rglob("*")) == before
        return done.error

    local, remote = tmp_path / "local", tmp_path / "remote"
    assert command("init", str(local), "127.0.0.1:1", "localhost:2").code == 0
    assert command("init", str(remote), "192.0.2.1:3331").code == 0
    assert "does not contain a cluster" in refusal(tmp_path)
    assert "Not a directory" in refusal(local / "1/acceptor.toml")
    assert "single acceptor" in refusal(local / "1")
    with socket.create_server(("127.0.0.1", 0)) as server:
        _, port = server.getsockname()
        taken = "--port", str(port)
        assert "only clusters on loopback" in refusal(remote, *taken)
        assert "--port" in refusal(local, *taken)
        assert "--port" in refusal(tmp_path / "new", *taken)
        with hold_directory(local / "2"):
            assert "in use by another process" in refusal(local, *taken)
        shutil.rmtree(local / "2")
        assert "acceptor 2 of this cluster" in refusal(local, *taken)
        (remote / "1").rename(local / "2")
        assert "acceptor 2 of this cluster" in refusal(local, *taken)
    assert command("dev", str(tmp_path / "new"), "--port", "65534").code == 2


@pytest.mark.processes
def test_it_outlasts_a_deleted_member_but_not_a_mount_over_its_directory(tmp_path: Path) -> None:
    with dev("data", "--port", "0", cwd=tmp_path) as running:
        delete(tmp_path / "data/1")
        assert any("was deleted" in line for line in running.process.stdout)
        cluster = "--cluster", ",".join(running.addresses), "--timeout", "60"
        assert command("put", "k", "1", *cluster).code == 0
        (tmp_path / "volume").mkdir()
        put_at(tmp_path / "data", tmp_path / "volume")
        assert running.process.wait(60) == 6
        assert "data now leads to another directory" in running.process.stdout.read()
    assert [*(tmp_path / "data").iterdir()] == []
