"""How the command ends: by Ctrl-C, by SIGTERM, and after it has helped a shell."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

COMMAND = [sys.executable, "-m", "paxoskv"]
START = [sys.executable, "-c", "from paxoskv._start import main; main()"]


@pytest.fixture
def silent() -> Iterator[socket.socket]:
    """Listen, and never answer."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)
        yield server


def environment(server: socket.socket) -> dict[str, str]:
    host, port = server.getsockname()
    return os.environ | {"PAXOSKV_CLUSTER": f"{host}:{port}"}


@pytest.mark.parametrize("command", [["put", "foo", "5"], ["status"]])
def test_ctrl_c_ends_a_command_silently(command: list[str], silent: socket.socket) -> None:
    with subprocess.Popen(
        [*COMMAND, *command, "--timeout", "25"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=environment(silent),
    ) as process:
        with silent.accept()[0]:  # if the connection were closed, `status` would have its result
            process.send_signal(signal.SIGINT)
            output, _ = process.communicate(timeout=30)
        assert not output.strip()
        assert process.returncode == -signal.SIGINT, "a shell shows this as 130"


def test_ctrl_c_ends_the_loop_of_a_script(silent: socket.socket) -> None:
    script = f"for i in 1 2; do echo $i; {' '.join(COMMAND)} get foo --timeout 25; done"
    with subprocess.Popen(
        ["bash", "-c", script],
        stdout=subprocess.PIPE,
        env=environment(silent),
        start_new_session=True,  # a terminal sends SIGINT to the shell and to its command
    ) as shell:
        silent.accept()[0].close()
        os.killpg(shell.pid, signal.SIGINT)
        assert shell.communicate(timeout=30)[0] == b"1\n"


def test_ctrl_c_while_the_package_is_loaded(tmp_path: Path) -> None:
    slow = "import time\nprint('loading', flush=True)\ntime.sleep(30)\n"
    (tmp_path / "click.py").write_text(slow)
    with subprocess.Popen(
        START,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=tmp_path,  # which is where Python looks first
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=30) == (b"", b"")
        assert process.returncode == -signal.SIGINT


def test_the_start_passes_everything_on() -> None:
    done = subprocess.run([*START, "--version"], capture_output=True, timeout=30, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout.startswith(b"paxoskv ")


def test_the_garbage_collector_runs_but_never_looks_at_the_modules() -> None:
    report = "print(gc.isenabled(), gc.get_freeze_count() > len(gc.get_objects()))"
    program = f"import atexit, gc; atexit.register(lambda: {report}); {START[-1]}"
    output = subprocess.check_output([*START[:-1], program, "--version"], timeout=30)
    assert output.splitlines()[-1] == b"True True"


@pytest.mark.parametrize("ignored", [False, True])
def test_an_acceptor_ignores_ctrl_c_if_it_was_started_so(tmp_path: Path, ignored: bool) -> None:
    """As scripts start their background jobs."""
    where = str(tmp_path / "cluster")
    subprocess.run([*COMMAND, "init", where, "127.0.0.1:1"], capture_output=True, check=True)
    serve = [*COMMAND, "serve", f"{where}/1", "--memory", "--listen", "127.0.0.1:0"]
    start = ["sh", "-c", "trap '' INT; exec \"$@\"", "sh"] if ignored else []
    with subprocess.Popen([*start, *serve], stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        for line in process.stderr:
            if line.startswith("listening on "):
                break
        process.send_signal(signal.SIGINT)
        if ignored:
            status = [*COMMAND, "status", "--cluster", line.split()[-1]]
            subprocess.run(status, capture_output=True, timeout=30, check=True)
            process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=30) == 0


def test_a_shell_learns_how_to_complete_commands() -> None:
    for ask, code in (("zsh_source", 0), ("nonsense", 1)):
        done = subprocess.run(
            COMMAND,
            capture_output=True,
            timeout=30,
            check=False,
            env=os.environ | {"_PAXOSKV_COMPLETE": ask},
        )
        assert (done.returncode, done.stderr) == (code, b"")
        assert (b"compdef" in done.stdout) == (code == 0)
