"""A command notices no difference under ``paxoskv lock``, above all in its signals."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from paxoskv import sync
from tests.support.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="the tests read /proc"),
]

STOPPING = {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
CATCHABLE = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
END = max(CATCHABLE)

CALLER = """
import os, resource, signal, sys
os.umask(0o137)
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 300))
os.dup2(os.open(os.devnull, os.O_RDONLY), 7)
os.close(0)
for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
    is_ignored = number in (signal.SIGHUP, signal.SIGCHLD, signal.SIGWINCH)
    signal.signal(number, signal.SIG_IGN if is_ignored else signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR2])
os.execve(sys.argv[1], sys.argv[1:], {"ODD": "\\udcff=", "LC_CTYPE": "C"})
"""
"""Starts a program in an unusual state."""

RECORDER = """
import json, os, signal, sys
from pathlib import Path
lines = Path("/proc/self/status").read_text().splitlines()
state = {
    "status": [each for each in lines if each.startswith(("Umask", "SigBlk", "SigIgn"))],
    "environment": sorted(os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\\0")),
    "descriptors": sorted(os.listdir("/proc/self/fd")),
    "limits": Path("/proc/self/limits").read_text(),
}
signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals())
if "leave" in sys.argv:
    os.setpgid(0, 0)
print(json.dumps(state), flush=True)
while (number := signal.sigwait(signal.valid_signals())) != signal.SIGRTMAX:
    print(int(number), flush=True)
sys.exit(7)
"""
"""Prints its state, and then each signal, until SIGRTMAX."""

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def lock(paxoskv_cluster: sync.LocalCluster) -> list[str]:
    options = ["--cluster", paxoskv_cluster.addresses[0], "--ttl=60", "--timeout=60"]
    return [sys.executable, "-m", "paxoskv", "lock", "foo", *options, "--"]


@pytest.fixture
def start() -> Iterator[Start]:
    """Start a program, by default in a new session."""

    def start(*command: str, **options: Any) -> subprocess.Popen[str]:
        options = options or {"start_new_session": True}
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


def tree(process: int) -> list[int]:
    """Return a process and its descendants, each before its children."""
    children = Path(f"/proc/{process}/task/{process}/children").read_text().split()
    return [process, *(each for child in children for each in tree(int(child)))]


def is_stopped(process: int) -> bool:
    return ") T " in Path(f"/proc/{process}/stat").read_text()


def one_by_one(process: int, number: int) -> None:
    """Signal each process as systemd does, the main one first."""
    for each in tree(process):
        os.kill(each, number)
        if number == signal.SIGTERM:
            time.sleep(0.005)  # as if the unit had many processes


def by_name(process: int, number: int) -> None:
    """Signal what ``pkill`` would find by the name or by the command line of the main process."""

    def names(each: int) -> set[bytes]:
        return {Path(f"/proc/{each}/{file}").read_bytes() for file in ("comm", "cmdline")}

    for each in tree(process):
        # The recorder is a Python program too, but an ordinary command has another name.
        is_recorder = Path(f"/proc/{each}/cmdline").read_bytes().split(b"\0")[1] == b"-S"
        if each == process or (names(each) & names(process) and not is_recorder):
            os.kill(each, number)


def received(
    process: subprocess.Popen[str], send: Callable[[int, int], None], numbers: Iterable[int]
) -> list[int]:
    """Send signals, and return all that the recorder has got because of them."""
    numbers, marker = [*numbers], END - 1
    for number in numbers:
        send(process.pid, number)
    found = [int(line(process)) for _ in numbers]
    process.send_signal(marker)  # it is forwarded after any duplicate
    return sorted([*found, *iter(lambda: int(line(process)), marker)])


def test_a_command_is_the_same_with_and_without_lock(lock: list[str], start: Start) -> None:
    numbers = sorted(CATCHABLE - {END, END - 1, signal.SIGCONT} - STOPPING)
    # Real-time signals are queued. SIGCONT would discard a pending signal that stops a process.
    batches = [*numbers, signal.SIGRTMIN, signal.SIGRTMIN], [signal.SIGTSTP], [signal.SIGCONT]

    def observe(*prefix: str) -> dict[str, Any]:
        process = start(sys.executable, "-c", CALLER, *prefix, sys.executable, "-S", "-c", RECORDER)
        seen = json.loads(line(process))
        for send in os.kill, os.killpg, one_by_one, by_name:
            seen[send.__name__] = [received(process, send, batch) for batch in batches]
            assert seen[send.__name__] == [*map(sorted, batches)], send.__name__
        process.send_signal(END)
        return seen | {"exit": process.wait(20), "rest": line(process)}

    plain, locked = observe(), observe(*lock)
    locked["environment"].remove("PAXOSKV_TOKEN=0")
    assert locked == plain
    assert plain["exit"] == 7


def test_without_a_locale_the_command_gets_none(lock: list[str], start: Start) -> None:
    assert start(*lock, "/usr/bin/env", env={}).communicate()[0] == "PAXOSKV_TOKEN=0\n"


def test_a_command_that_leaves_the_group_gets_each_signal_once(
    lock: list[str], start: Start
) -> None:
    process = start(*lock, sys.executable, "-c", RECORDER, "leave")
    line(process)
    assert received(process, os.killpg, [signal.SIGTERM]) == [signal.SIGTERM]
    time.sleep(1.1)  # until the lookout counts again
    for send in os.killpg, one_by_one:
        assert received(process, send, [signal.SIGTERM]) == [signal.SIGTERM]


def test_a_signal_to_the_descendants_alone_cancels_no_later_one(
    lock: list[str], start: Start
) -> None:
    process = start(*lock, sys.executable, "-c", RECORDER)
    line(process)
    for each in tree(process.pid)[1:]:
        os.kill(each, signal.SIGTERM)
    assert int(line(process)) == signal.SIGTERM
    time.sleep(1.5)
    process.terminate()
    process.send_signal(END)
    assert process.communicate(timeout=20)[0].split() == [str(signal.SIGTERM.value)]


def test_a_signal_to_a_stopped_job_arrives_once(lock: list[str], start: Start) -> None:
    process = start(*lock, sys.executable, "-c", RECORDER)
    line(process)
    process.send_signal(signal.SIGSTOP)
    os.killpg(process.pid, signal.SIGUSR1)
    assert int(line(process)) == signal.SIGUSR1
    time.sleep(1.5)
    assert received(process, os.kill, [signal.SIGCONT]) == [signal.SIGCONT]


def test_job_control_stops_and_continues_both(lock: list[str], start: Start) -> None:
    # The kernel stops a group only if it has a parent in the same session, as it does in a shell.
    process = start(*lock, "sh", "-c", "echo $$; exec sleep 100", process_group=0)
    both = process.pid, int(line(process))
    for send in os.kill, os.killpg:
        for number in STOPPING:
            send(process.pid, number)
            until(lambda: all(map(is_stopped, both)))
            send(process.pid, signal.SIGCONT)
            until(lambda: not any(map(is_stopped, both)))
    process.terminate()
    assert process.wait(20) == 128 + signal.SIGTERM


def test_a_shell_in_a_terminal_suspends_and_resumes_a_command_that_reads(lock: list[str]) -> None:
    def expect(text: str) -> None:
        shown = b""
        while text.encode() not in shown:
            shown += os.read(terminal, 1)

    terminal, theirs = pty.openpty()
    with_terminal = "import os, sys; os.login_tty(0); os.execvp('bash', sys.argv[1:])"
    script = '"$@"; echo "suspended $?"; fg; echo "ended $?"'
    reader = ["sed", "-u", "s/.*/read <&>/"]
    command = [sys.executable, "-c", with_terminal, "bash", "-mc", script, "-", *lock, *reader]
    with subprocess.Popen(command, stdin=theirs) as shell:
        try:
            for typed, shown in [
                (b"one\n", "read <one>"),
                (b"\x1a", "suspended 148"),
                (b"two\n", "read <two>"),
                (b"\x04", "ended 0"),
            ]:
                os.write(terminal, typed)
                expect(shown)
        finally:
            for each in tree(shell.pid):
                with suppress(ProcessLookupError):
                    os.kill(each, signal.SIGKILL)
            os.close(terminal)
            os.close(theirs)


def test_only_a_signal_that_would_kill_ends_the_wait(
    paxoskv_cluster: sync.LocalCluster, lock: list[str], start: Start
) -> None:
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, kv.lock("foo", ttl=60):
        process = start(sys.executable, "-c", CALLER, *lock, "/bin/true")
        until(lambda: len(kv.contenders("foo")) == 2)
        for number in signal.SIGHUP, signal.SIGUSR2, signal.SIGURG, signal.SIGCONT, END:
            process.send_signal(number)  # all but the last are ignored, blocked or harmless
        assert process.wait(20) == 128 + END
        assert len(kv.contenders("foo")) == 1


def test_a_reload_does_not_cost_the_command_its_background_processes(
    lock: list[str], start: Start
) -> None:
    process = start(*lock, "sh", "-c", 'trap "exit 0" USR1; sleep 60 >&- & echo $!; wait')
    background = int(line(process))
    family = tree(process.pid)
    process.send_signal(signal.SIGUSR1)
    assert process.wait(20) == 0
    assert [each for each in family if Path(f"/proc/{each}").exists()] == [background]
    os.kill(background, signal.SIGKILL)


@pytest.mark.parametrize("name", ["HUP", "INT"])  # as under nohup, and after `&` in a script
def test_an_ignored_signal_does_not_cost_the_command_its_background_processes(
    lock: list[str], start: Start, name: str
) -> None:
    ignoring = "sh", "-c", f'trap "" {name}; exec "$@"', "sh"
    process = start(
        *ignoring, *lock, "sh", "-c", 'trap "exit 0" USR1; sleep 60 >&- & echo $!; wait'
    )
    background = int(line(process))
    os.killpg(process.pid, signal.Signals[f"SIG{name}"])
    process.send_signal(signal.SIGUSR1)
    assert process.wait(20) == 0
    os.kill(background, signal.SIGKILL)  # this raises if it is gone
