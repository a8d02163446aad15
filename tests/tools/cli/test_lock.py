"""``paxoskv lock``: the command is dead before anybody else has the lock."""

from __future__ import annotations

import os
import pty
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from paxoskv import sync
from tests.support.waiting import until

from . import shell

pytestmark = pytest.mark.processes

TTL = 2.0

FAMILY = 'trap "" TERM; sleep 60 & (sleep 60; :) & echo $PPID $$ $! > pids; wait; wait'
"""A command with children, which do not want to end. It tells the ids of processes."""

Lock = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def lock(paxoskv_cluster: sync.LocalCluster, tmp_path: Path) -> Iterator[Lock]:
    """Start ``paxoskv lock foo`` in an empty folder."""
    started: list[subprocess.Popen[str]] = []

    def start(*args: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "paxoskv", "lock", "foo", f"--ttl={TTL}", *args]
        process = subprocess.Popen(
            command,
            cwd=tmp_path,
            env=os.environ | {"PAXOSKV_CLUSTER": ",".join(paxoskv_cluster.addresses)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,  # without the terminal, if the tests have one
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def family(folder: Path) -> list[int]:
    """Return the ids of the guard, the command and its last child, once they run."""
    file = folder / "pids"
    until(lambda: file.exists() and file.read_text().endswith("\n"))
    return [int(each) for each in file.read_text().split()]


def alive(process: int) -> bool:
    try:
        stat = Path(f"/proc/{process}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


def test_the_exit_code_is_that_of_the_command(lock: Lock) -> None:
    for command, code, output in (
        ("echo $PAXOSKV_TOKEN; exit 7", 7, "0\n"),
        ("kill -KILL $$", 137, ""),
        ("exit 130", 130, ""),
        ("kill -INT $$", -signal.SIGINT, ""),
        ("exec not-there", 127, None),
    ):
        process = lock("--", "sh", "-c", command)
        told, _ = process.communicate(timeout=20)
        assert process.returncode == code, told
        assert output in {None, told}
    process = lock("--", "not-there")
    assert process.communicate(timeout=20)[0] == (
        "paxoskv: cannot run not-there: No such file or directory\n"
    )
    assert process.returncode == 127


@pytest.mark.parametrize(
    "before",
    [
        "foo --owner ada",
        "foo --owner ada --",
        "--owner ada foo",
        "--owner=ada foo --",
        "--wait 60 --owner ada -- foo",
    ],
)
def test_all_words_of_the_command_are_its_own(
    paxoskv_cluster: sync.LocalCluster, before: str
) -> None:
    words = ["--owner", "eve", "--ttl=x", "-h", "--unknown", "--", "", "--wait"]
    paxoskv = [sys.executable, "-m", "paxoskv"]
    script = f'{shlex.join(paxoskv)} contenders foo; printf "%s\\n" "$@"'
    shown = subprocess.check_output(
        [*paxoskv, "lock", *before.split(), "sh", "-c", script, "sh", *words],
        env=os.environ | {"PAXOSKV_CLUSTER": ",".join(paxoskv_cluster.addresses)},
        text=True,
    )
    assert shown.splitlines() == ['{"owner":"ada","holds":true}', *words]


@pytest.mark.parametrize("words", [["foo", "--tll", "5", "true"], ["foo", "--owner", "true"]])
def test_a_mistake_before_the_command_is_a_usage_error(words: list[str]) -> None:
    assert shell.command("lock", *words, cluster=["127.0.0.1:1"]).code == 2


def test_the_shell_runs_a_script_that_names_no_interpreter(
    lock: Lock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bin").mkdir()
    (script := tmp_path / "bin/report").write_text('echo "$# $1"; exit 7\n')
    assert lock("bin/report").wait(20) == 126
    script.chmod(0o755)
    (later := tmp_path / "report").write_text("#!/bin/sh\necho a later one in PATH\n")
    later.chmod(0o755)
    monkeypatch.setenv("PATH", f"{script.parent}{os.pathsep}{tmp_path}", prepend=os.pathsep)
    for name in "bin/report", "report":
        process = lock(name, "two words")
        assert (process.communicate(timeout=20)[0], process.returncode) == ("1 two words\n", 7)


def test_others_wait_or_give_up(lock: Lock, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "go")
    first = lock("--ttl=60", "--", "sh", "-c", "echo > begun; read line < go; echo first >> log")
    until((tmp_path / "begun").exists)
    second = lock("--", "sh", "-c", "echo second >> log")
    third = lock("--wait=0.1", "--", "sh", "-c", "echo third >> log")
    assert third.communicate(timeout=20)[0] == "paxoskv: others had the lock 'foo' for 0.1 s\n"
    assert third.returncode == 3
    (tmp_path / "go").write_text("\n")
    assert (first.wait(20), second.wait(20)) == (0, 0)
    assert (tmp_path / "log").read_text() == "first\nsecond\n"


@pytest.mark.parametrize("fault", ["holder killed", "holder stopped", "guard killed", "cut off"])
def test_the_command_is_dead_before_another_has_the_lock(
    paxoskv_cluster: sync.LocalCluster, lock: Lock, tmp_path: Path, fault: str
) -> None:
    # The guard of a stopped holder has only the last 15 % of the ttl to end the command.
    holder = lock(f"--ttl={10 if fault == 'holder stopped' else TTL}", "--", "sh", "-c", FAMILY)
    guard, command, child = family(tmp_path)
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert all(map(alive, (guard, command, child)))
        if fault == "holder killed":
            holder.kill()
        elif fault == "holder stopped":
            holder.send_signal(signal.SIGSTOP)
        elif fault == "guard killed":
            os.kill(guard, signal.SIGKILL)
        else:
            paxoskv_cluster.stop(0)
            paxoskv_cluster.stop(1)
            until(lambda: not alive(command))
            paxoskv_cluster.start(0)
        with kv.lock("foo"):
            assert not any(map(alive, (guard, command, child)))
    if fault == "guard killed":
        assert holder.wait(20) == 6
    elif fault == "cut off":
        assert "the lock 'foo' was lost" in holder.communicate(timeout=20)[0]


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL], ids=["stopped", "killed"])
def test_a_signal_to_the_job_ends_the_work_that_has_left_its_group(
    paxoskv_cluster: sync.LocalCluster, lock: Lock, tmp_path: Path, number: int
) -> None:
    holder = lock("--ttl=10", "timeout", "60", "sh", "-c", FAMILY)
    work = family(tmp_path)
    os.killpg(holder.pid, number)
    with sync.open_kv(paxoskv_cluster.addresses) as kv, kv.lock("foo", wait=40):
        survivors = [*filter(alive, work)]
    if survivors:
        os.killpg(work[0], signal.SIGKILL)
    with suppress(ProcessLookupError):
        os.killpg(holder.pid, signal.SIGKILL)
    assert not survivors


def test_signals_end_the_wait_or_go_to_the_command(
    paxoskv_cluster: sync.LocalCluster, lock: Lock, tmp_path: Path
) -> None:
    script = 'trap "exit 5" TERM; echo > begun; while :; do sleep 0.01; done'
    first = lock("--ttl=60", "--", "sh", "-c", script)  # a busy machine must not lose the lock
    until((tmp_path / "begun").exists)
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        for number, code in ((signal.SIGTERM, 143), (signal.SIGINT, -signal.SIGINT)):
            second = lock("--", "true")
            until(lambda: len(kv.get("foo").val) == 2)
            second.send_signal(number)
            assert second.wait(20) == code
            assert len(kv.get("foo").val) == 1
    first.terminate()
    assert first.wait(20) == 5


def test_what_the_command_leaves_behind_goes_on(lock: Lock, tmp_path: Path) -> None:
    process = lock("--", "sh", "-c", "sleep 60 > /dev/null 2>&1 & echo 0 0 $! > pids")
    assert process.wait(20) == 0
    *_, left = family(tmp_path)
    assert alive(left)
    os.kill(left, signal.SIGKILL)


@pytest.mark.parametrize("fault", ["SIGTERM", "SIGINT", "SIGSTOP", "command killed", "cut off"])
def test_a_script_that_is_ended_leaves_no_worker_behind(
    paxoskv_cluster: sync.LocalCluster, lock: Lock, tmp_path: Path, fault: str
) -> None:
    script = 'trap "exit 0" TERM INT; sleep 60 >&- 2>&- & echo $PPID $$ $! > pids; wait'
    holder = lock("--", "sh", "-c", script)
    guard, command, worker = family(tmp_path)
    if fault == "cut off":
        paxoskv_cluster.stop(0)
        paxoskv_cluster.stop(1)
    elif fault == "command killed":
        os.kill(command, signal.SIGKILL)
    else:
        holder.send_signal(signal.Signals[fault])
    until(lambda: not alive(guard))
    assert not alive(worker)
    holder.send_signal(signal.SIGCONT)
    if fault in {"SIGSTOP", "cut off"}:
        assert "the lock 'foo' was lost" in holder.communicate(timeout=20)[0]
        assert holder.returncode == 6


def test_a_key_that_is_no_lock(paxoskv_cluster: sync.LocalCluster, lock: Lock) -> None:
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        kv.put("foo", 5)
    process = lock("--", "echo", "it ran")
    told, _ = process.communicate(timeout=20)
    assert told == "paxoskv: 'foo' is no lock: it holds something else\n"
    assert process.returncode == 6


def test_nobody_holds_the_waiting_list_of_a_semaphore(paxoskv_cluster: sync.LocalCluster) -> None:
    with (
        sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv,
        ThreadPoolExecutor(1) as pool,
        kv.semaphore("exports", 1, ttl=60),
    ):
        pool.submit(kv.semaphore("exports", 1, owner="cron")(lambda: None))
        until(lambda: kv.get("exports#waiters-1"))
        done = shell.command("contenders", "exports#waiters-1", cluster=paxoskv_cluster.addresses)
    assert done.json == [{"owner": "cron", "holds": False}]


def test_contenders_shows_the_owners(
    paxoskv_cluster: sync.LocalCluster, lock: Lock, tmp_path: Path
) -> None:
    def contenders(name: str = "foo") -> tuple[int, str]:
        command = [sys.executable, "-m", "paxoskv", "contenders", name]
        command += ["--cluster", paxoskv_cluster.addresses[0]]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        return done.returncode, done.stdout + done.stderr

    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        with kv.lock("foo", owner="web-1", ttl=60):
            waiter = lock("--owner=cron", "--ttl=60", "--", "true")
            until(lambda: len(kv.contenders("foo")) == 2)
            shown = '{"owner":"web-1","holds":true}\n{"owner":"cron","holds":false}\n'
            assert contenders() == (0, shown)
        assert waiter.wait(60) == 0
        assert contenders() == (1, "the lock 'foo' is free\n")
        kv.put("bar", 5)
        assert contenders("bar") == (6, "paxoskv: 'bar' is no lock: it holds something else\n")
    assert lock("--owner=", "--", "touch", "ran").wait(60) == 2
    assert not (tmp_path / "ran").exists()


COUNT_INTERRUPTS = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM])
with open("log", "w", buffering=1) as log:
    while signal.sigwait([signal.SIGINT, signal.SIGTERM]) == signal.SIGINT:
        log.write("interrupted\\n")
    sys.exit(signal.SIGINT in signal.sigpending())
"""


AS_ON_MACOS = """
import paxoskv._start, paxoskv.tools.cli._signals as signals
signals._arguments = lambda: range(0)  # the lookout keeps the name of `lock`
paxoskv._start.main()
"""


@pytest.mark.parametrize("start", [["-m", "paxoskv"], ["-c", AS_ON_MACOS]], ids=["here", "macOS"])
def test_in_a_terminal_each_sigint_reaches_the_command_once(
    paxoskv_cluster: sync.LocalCluster, tmp_path: Path, start: list[str]
) -> None:
    def interrupts() -> int:
        return len((tmp_path / "log").read_text().splitlines())

    terminal, theirs = pty.openpty()
    with_terminal = "import os, sys; os.login_tty(0); os.execv(sys.executable, sys.argv[1:])"
    command = [sys.executable, "-c", with_terminal, sys.executable, *start, "lock", "foo"]
    command += ["--cluster", paxoskv_cluster.addresses[0], "--", sys.executable, "-c"]
    process = subprocess.Popen([*command, COUNT_INTERRUPTS], cwd=tmp_path, stdin=theirs)
    try:
        until((tmp_path / "log").exists)
        process.send_signal(signal.SIGINT)
        until(lambda: interrupts() == 1)
        process.send_signal(signal.SIGSTOP)  # so that a second SIGINT could not merge with this one
        os.write(terminal, b"\x03")
        until(lambda: interrupts() == 2)
        process.send_signal(signal.SIGCONT)
        time.sleep(0.3)  # SIGTERM must not overtake it
        process.send_signal(signal.SIGTERM)
        assert (process.wait(20), interrupts()) == (0, 2)
    finally:
        process.kill()
        process.wait()
        os.close(terminal)
        os.close(theirs)
