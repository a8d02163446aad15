"""The output of servers: its level and format, and a reader that stalls."""

from __future__ import annotations

import errno
import json
import logging
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import IO

import pytest

from bench.harness.cluster import free_addresses
from paxoskv.tools.cli import _log
from paxoskv.tools.cli._log import MAX_QUEUED_LINES
from tests.support.waiting import until

from .shell import command

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="it fills a pipe through /proc"),
]

FLOOD = 2 * MAX_QUEUED_LINES
DEADLINE = 90

SERVER = f"""
import logging, pathlib, signal, sys
from paxoskv._start import main
from paxoskv.tools.cli._systemd import ServiceManager

class Faulty:
    def __del__(self):
        raise ValueError("nobody can catch this")

def flood(*_):
    for number in range({FLOOD}):
        logging.getLogger("flood").warning("line %d", number)
    pathlib.Path("flooded").touch()

def fail(*_):
    logging.getLogger("failing").error("two\\nlines", exc_info=ValueError("logged"))
    logging.getLogger("failing").error("%d", "no number")
    ServiceManager.report_stopping = bug
    Faulty()

async def bug(_):
    raise ValueError("a bug")

signal.signal(signal.SIGUSR1, flood)
signal.signal(signal.SIGUSR2, fail)
main()
"""
"""The command, in which one signal makes the event loop log a lot, and another plants a bug."""


@contextmanager
def running(
    folder: Path, words: str, **variables: str
) -> Iterator[tuple[subprocess.Popen[str], IO[str]]]:
    """Run a server, and yield it with the pipe that has all its output."""
    with subprocess.Popen(
        [sys.executable, "-c", SERVER, *words.split()],
        cwd=folder,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            yield process, process.stdout
        finally:
            process.kill()


def read_until(output: IO[str], text: str) -> list[str]:
    lines: list[str] = []
    for line in output:
        lines.append(line)
        if text in line:
            return lines
    raise AssertionError(f"no {text!r} in {lines[-20:]}")


def stall(process: subprocess.Popen[str], folder: Path) -> None:
    """Fill the pipe and the queue."""
    filler = os.open(f"/proc/{process.pid}/fd/2", os.O_WRONLY | os.O_NONBLOCK)
    with suppress(BlockingIOError):
        while True:
            os.write(filler, b"\n")
    os.close(filler)
    process.send_signal(signal.SIGUSR1)
    until((folder / "flooded").exists)


@pytest.fixture
def address() -> str:
    return str(free_addresses(1)[0])


@pytest.fixture
def serve(tmp_path: Path, address: str) -> str:
    assert command("init", str(tmp_path / "made"), address).code == 0
    return "serve made/1"


def test_a_member_serves_while_its_reader_stalls_and_counts_the_dropped_lines(
    tmp_path: Path, serve: str, address: str
) -> None:
    with running(tmp_path, serve) as (process, output):
        read_until(output, "listening on")
        stall(process, tmp_path)
        assert command("put", "k", "1", "--timeout", "60", cluster=[address]).code == 0
        text = "".join(read_until(output, f"line {FLOOD - 1}"))
    numbers = [*map(int, re.findall(r"WARNING line (\d+)", text))]
    dropped = sum(map(int, re.findall(r"WARNING .* lines dropped: (\d+)", text)))
    assert numbers == sorted(numbers)
    assert len(numbers) <= MAX_QUEUED_LINES + 1
    assert dropped == pytest.approx(FLOOD - len(numbers), abs=2)  # the member logs a little too


@pytest.mark.parametrize(
    ("words", "last"),
    [
        ("start data --address {0} --cluster {0}", "listening on"),
        ("gateway --listen {0} --cluster {0}", "listening on"),
        ("dev data --port 0", "export PAXOSKV_CLUSTER"),
        ("playground --port 0 --no-browser", "http://"),
    ],
)
def test_sigterm_ends_a_server_whose_pipe_and_queue_are_full(
    tmp_path: Path, address: str, words: str, last: str
) -> None:
    with running(tmp_path, words.format(address)) as (process, output):
        read_until(output, last)
        stall(process, tmp_path)
        process.terminate()
        assert process.wait(DEADLINE) == 0


def test_the_last_lines_arrive_behind_a_full_queue() -> None:
    program = f"""
import sys
from paxoskv.tools.cli import _log, cli, main
_log.EXIT_WAIT = {DEADLINE}
@cli.command()
def server():
    _log.ServerLog(0)
    for _ in range({FLOOD}):
        print("x" * 100, file=sys.stderr)
    open(1, "w", closefd=False).write("flooded\\n")
    raise MemoryError
main()
"""
    with subprocess.Popen(
        [sys.executable, "-c", program, "server"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        read_until(process.stdout, "flooded")
        _, error = process.communicate(timeout=DEADLINE)
    assert "lines dropped" in error
    assert error.endswith("paxoskv: the memory of this process is used up\n")


def test_a_server_does_not_keep_pace_with_a_slow_reader() -> None:
    program = """
import logging, os, time
from paxoskv.tools.cli import _log

written = []
_log._write = lambda _, line: not (time.sleep(_log.LINE_WAIT / 2) or written.append(line))
_log.ServerLog(logging.INFO)
for number in range(1000):
    logging.info("line %d", number)
os.write(1, b"%d" % len(written))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert int(done.stdout) < 500


def test_a_forked_child_has_its_output() -> None:
    program = f"""
import os
from paxoskv.tools.cli import _log
_log.EXIT_WAIT = {DEADLINE}
log = _log.ServerLog(0)
if os.fork():
    os.wait()
print("here")
log.drain()
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "here\n" * 2


def test_json_has_one_object_a_line_and_each_traceback_in_one(tmp_path: Path, serve: str) -> None:
    words = f"{serve} --metrics 127.0.0.1:0"
    with running(tmp_path, words, PAXOSKV_LOG_FORMAT="json") as (process, output):
        lines = read_until(output, "listening on")
        process.send_signal(signal.SIGUSR2)
        lines += read_until(output, "nobody can catch this")
        process.terminate()
        records = [*map(json.loads, [*lines, *output])]
    assert {(*each,) for each in records} == {("time", "level", "logger", "message")}
    assert all(datetime.fromisoformat(each["time"]).tzinfo for each in records)
    assert [each["level"] for each in records if "recovered 0 keys" in each["message"]] == ["INFO"]
    errors = [each["message"] for each in records if each["level"] == "ERROR"]
    assert errors[0] == "two\nlines\nValueError: logged"
    assert re.search("Traceback.*no number", errors[1], re.DOTALL)
    assert re.search("Traceback.*nobody can catch this", errors[2], re.DOTALL)
    assert re.search("Traceback.*a bug", errors[3], re.DOTALL)


@pytest.mark.parametrize(
    "words", ["serve made/1", "start data --address {0} --cluster {0}", "gateway --cluster {0}"]
)
@pytest.mark.usefixtures("serve")
def test_listening_on_appears_at_every_level(tmp_path: Path, address: str, words: str) -> None:
    words = f"{words.format(address)} --listen 127.0.0.1:0 --log-level ERROR"
    with running(tmp_path, words, PAXOSKV_LOG_LEVEL="debug") as (process, output):
        lines = read_until(output, "listening on")
        process.send_signal(signal.SIGUSR1)
        until((tmp_path / "flooded").exists)
        process.terminate()
        assert [line.split()[:2] for line in (*lines, *output)] == [["listening", "on"]]


def test_a_mistake_is_reported_in_the_format_and_at_every_level(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "unraisablehook", sys.unraisablehook)  # to be restored
    monkeypatch.setattr("logging.captureWarnings", lambda capture: capture)
    for words, code in (["--keep", "0"], 2), ([], 6):
        options = "--log-format", "json", "--log-level", "critical"
        done = command("serve", str(tmp_path), *words, *options)
        assert (done.code, json.loads(done.error)["level"]) == (code, "ERROR")
    assert "'loud' is not one of" in command("serve", "x", PAXOSKV_LOG_LEVEL="loud").error


@pytest.mark.parametrize("server", ["start", "serve", "gateway"])
def test_a_mistake_that_precedes_the_log_is_in_its_format(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "unraisablehook", sys.unraisablehook)  # to be restored
    monkeypatch.setattr("logging.captureWarnings", lambda capture: capture)
    for words in ["--log-level", "loud"], ["--unknown"], ["--metrics"], ["--help=1"]:
        for done in (
            command(server, "--log-format=JSON", *words),
            command(server, *words, PAXOSKV_LOG_FORMAT="json"),
        ):
            assert (done.code, json.loads(done.error)["level"]) == (2, "ERROR")
    assert json.loads(command(server, "--unknown", "--log-format", "json").error)
    plain = command(server, "--unknown", "--log-format", "text", PAXOSKV_LOG_FORMAT="json")
    assert plain.error.startswith("Usage")


@pytest.mark.parametrize("server", ["start", "serve", "gateway"])
def test_warn_is_a_level(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    levels: list[int] = []
    monkeypatch.setattr(_log.ServerLog, "__init__", lambda _, level, **__: levels.append(level))
    monkeypatch.setattr(_log.ServerLog, "flush", lambda _: None)
    command(server, "--log-level", "warn", "--metrics=?")
    command(server, "--metrics=?", PAXOSKV_LOG_LEVEL="WARN")
    assert levels == [logging.WARNING] * 2


@pytest.mark.parametrize("descriptor", [1001, 1002])
def test_a_torn_line_is_ended_before_the_next(
    descriptor: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both descriptors lead to one file, whose disk fills up in a line, and then in the report."""
    file, room, write = bytearray(), 3, os.write

    def write_some(to: int, data: bytes) -> int:
        if to not in (1001, 1002):
            return write(to, data)
        if len(file) == room:
            raise OSError(errno.ENOSPC, "full")
        file.extend(some := data[: room - len(file)])
        return len(some)

    monkeypatch.setattr(os, "write", write_some)
    monkeypatch.setattr(_log, "EXIT_WAIT", DEADLINE)
    writer = _log._Writer(logging.Formatter(), 1002)
    for line, room in (b"torn\n", 3), (b"lost\n", 3), (b"lost\n", 9), (b"last\n", 999):  # noqa: B007
        writer.put(descriptor, line)
        writer.drain()
    torn, torn_report, report, last = file.decode().splitlines()
    assert (torn, torn_report, last) == ("tor", "its o", "last")
    assert re.fullmatch("its output [^:]*: 3", report)
