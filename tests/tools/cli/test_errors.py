"""What goes wrong has a message that says what to do, and an exit code of its own."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import pytest

import paxoskv.tools.cli
from paxoskv import sync
from paxoskv.sync import LocalCluster
from paxoskv.tools.cli import cli

from .shell import command

COMMAND = sys.executable, "-m", "paxoskv"
NOBODY = "127.0.0.1:1"
FULL = Path("/dev/full")


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (["get", "foo", "--ver", "0", "--timeout", "1", "--cluster", NOBODY], 4, "refused"),
        (["get", "foo", "--timeout", "1", "--cluster", f"{NOBODY}, {NOBODY}"], 4, "refused"),
        (["get", "foo", "--ver", "0"], 2, "--cluster' (env var: 'PAXOSKV_CLUSTER')"),
        (["get", "foo", "--raw", "--json", "--cluster", NOBODY], 2, "not both"),
        (["get", "foo", "--ver", "x", "--cluster", NOBODY], 2, "no version"),
        (["get", "foo", "--timeout", "0", "--cluster", NOBODY], 2, "timeout"),
        (["get", "foo", "--timeout", "nan", "--cluster", NOBODY], 2, "timeout"),
        (["get", "--jsn", "--cluster", NOBODY], 2, "No such option"),
        (["put", "foo", "--cluster", NOBODY], 2, "Missing argument 'VALUE'"),
        (["put", "foo"], 2, "Missing argument 'VALUE'"),
        (["put", "--timout", "5", "--cluster", NOBODY], 2, "no such option: --timout"),
        (["put", "--cluste=a:1", "5", "--cluster", NOBODY], 2, "no such option: --cluste"),
        (["put", "--jsn", "--cluster", NOBODY, "--", "-5"], 2, "no such option: --jsn"),
        (["scan", "a", "b", "--cluster", NOBODY], 2, "unexpected"),
        (["scan", "--limit", "-1", "--cluster", NOBODY], 2, "--limit"),
        (["scan", "--limit", "9" * 30, "--cluster", NOBODY], 2, "--limit"),
        (["status", "--timeout", "0", "--cluster", NOBODY], 2, "timeout"),
        (["set", "foo", "-1", "5", "--cluster", NOBODY], 2, "between 0 and"),
        (["set", "", "0", "5", "--cluster", NOBODY], 2, "empty"),
        (["set", "k" * 1025, "0", "5", "--cluster", NOBODY], 6, "over the limit"),
        (["set", "foo", "0", "--cluster", NOBODY], 2, "VALUE"),
        (["set", "foo", "0", "1", "2", "--cluster", NOBODY], 2, "unexpected"),
        (["set", "foo", "0", "5", "--cluster", "nonsense"], 2, "HOST:PORT"),
        (["set", "foo", "0", "5", "--cluster", ""], 2, "cluster"),
        (["set", "foo", "0", "[" * 200 + "]" * 200, "--cluster", NOBODY], 2, "nested"),
        (["set", "foo", "0", "[" * 9999 + "]" * 9999, "--cluster", NOBODY], 2, "nested"),
        (["set", "foo", "0", '"\\ud800"', "--cluster", NOBODY], 2, "Unicode"),
        (["set", "-j", "0", "5", "--cluster", NOBODY], 2, "write -- before it"),
        (["set", "foo", "1_0", "5", "--cluster", NOBODY], 2, "no version"),
        (["set", "foo", "+1", "5", "--cluster", NOBODY], 2, "no version"),
        (["set", "foo", "٣", "5", "--cluster", NOBODY], 2, "no version"),
        (["set", "foo", "9" * 4001, "5", "--cluster", NOBODY], 2, "no version"),
        (["set", "foo", "9" * 4000, "5", "--cluster", NOBODY], 2, "between 0 and"),
        (["get", "foo", "--cluster", " , "], 2, "at least one address"),
        (["put", "foo", "5", "--ttl", "0", "--cluster", NOBODY], 2, "more than 0 seconds"),
        (["members", "--add", "", "--cluster", NOBODY], 2, "at least one address"),
        (["init", "somewhere", "a:1,b:1", "a:1"], 2, "same address"),
        (["init", "a:1,b:1", "c:1"], 2, "directory comes first"),
        (["nonsense"], 2, "No such command"),
        (["serve", "somewhere", "--keep", "0"], 2, "--keep"),
        (["init", "somewhere"], 2, "HOST:PORT"),
        (["init", "somewhere", "a:1", "a:1"], 2, "same address"),
        (["init", "somewhere", "a:99999"], 2, "port"),
        (["init", "somewhere", "[::0]:3331"], 2, "serve --listen [::]:3331"),
        (["init", "127.0.0.1:3331", "127.0.0.1:3332"], 2, "directory comes first"),
    ],
)
def test_errors_have_a_message_and_an_exit_code(args: list[str], code: int, message: str) -> None:
    done = command(*args)
    assert (done.code, done.output) == (code, b"")
    assert message in done.error
    assert "Traceback" not in done.error


def test_a_lack_of_memory_is_no_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trio.run", lambda *_: bytes(2**62))
    done = command("get", "foo", "--cluster", NOBODY)
    assert (done.code, done.error) == (6, "paxoskv: the memory of this process is used up\n")


def listed_commands(option: str) -> list[str]:
    """Return the lines of all sections of the help that follow the options."""
    sections = command(option, COLUMNS="80").output.decode().partition("Options:")[2].split("\n\n")
    return [line for section in sections[1:] for line in section.splitlines()[1:]]


@pytest.mark.parametrize("option", ["-h", "--help"])
def test_every_command_has_help(option: str) -> None:
    names = [line.split()[0] for line in listed_commands(option)]
    assert sorted(names) == sorted(cli.commands)
    assert len(names) > 10
    for name in names:
        done = command(name, option)
        assert (done.code, done.error) == (0, "")
        assert done.output.startswith(f"Usage: paxoskv {name} ".encode())
    assert command("set", "foo", "0", option).code == 0


def test_each_summary_is_one_whole_sentence_on_one_line() -> None:
    lines = listed_commands("--help")
    assert len(lines) > 10
    assert [line for line in lines if not re.fullmatch(r"  \w+ +[A-Z].*\w\.", line)] == []


def test_init_changes_nothing_that_exists(tmp_path: Path) -> None:
    args = ["init", str(tmp_path / "demo"), "127.0.0.1:3331"]
    assert command(*args).code == 0
    again = command(*args)
    assert again.code == 6
    assert "nothing was changed" in again.error


def start(*args: str, **files: Any) -> subprocess.CompletedProcess[bytes]:
    """Run a command, or a line for the shell, in a process of its own."""
    return subprocess.run(args, timeout=30, check=False, **files)


@pytest.mark.processes
@pytest.mark.skipif(not FULL.exists(), reason="only Linux has a full device")
@pytest.mark.parametrize(
    ("args", "code"), [(["nonsense"], 2), (["serve", "somewhere"], 6), (["--version"], 0)]
)
def test_the_exit_code_is_right_even_if_nothing_can_be_printed(
    args: Sequence[str], code: int
) -> None:
    with FULL.open("w") as full:
        assert start(*COMMAND, *args, stdout=subprocess.DEVNULL, stderr=full).returncode == code


@pytest.mark.processes
@pytest.mark.skipif(not FULL.exists(), reason="only Linux has a full device")
@pytest.mark.parametrize("where", ["2>/dev/full", "2>&1 >/dev/null | true"])
def test_a_missing_key_has_its_exit_code_even_if_nothing_can_be_printed(
    paxoskv_cluster: LocalCluster, where: str
) -> None:
    get = f"{' '.join(COMMAND)} get foo --cluster {paxoskv_cluster.addresses[0]}"
    assert start("bash", "-c", f"set -o pipefail; {get} {where}").returncode == 1


@pytest.mark.processes
@pytest.mark.skipif(not FULL.exists(), reason="only Linux has a full device")
def test_output_that_cannot_be_written_is_no_bug() -> None:
    with FULL.open("w") as full:
        done = start(*COMMAND, "--help", stdout=full, stderr=subprocess.PIPE)
    assert done.returncode == 6
    assert done.stderr.decode().strip() == (
        "paxoskv: cannot go on: No space left on device; the command may still have taken effect"
    )


@pytest.mark.processes
def test_a_closed_pipe_ends_the_command_silently() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        done = start(*COMMAND, "demo", stdout=pipe, stderr=subprocess.PIPE)
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.processes
@pytest.mark.parametrize("closed", [">&-", "<&- >&- 2>&-"])
def test_closed_output_is_no_bug(closed: str) -> None:
    done = start("sh", "-c", f"exec {' '.join(COMMAND)} --version {closed}", capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.processes
def test_a_lack_of_file_descriptors_is_an_error_and_no_missing_key() -> None:
    get = f"{' '.join(COMMAND)} get foo --cluster {NOBODY}"
    done = start("sh", "-c", f"ulimit -n 6; exec {get}", capture_output=True)
    assert done.returncode == 6, done.stderr


@pytest.mark.processes
def test_the_demo_is_plain_text_in_a_pipe() -> None:
    done = command("demo")
    assert (done.code, done.error) == (0, "")
    shown = done.output.decode()
    assert "\x1b" not in shown
    for step in ("prepare, ballot 1", "refused: ballot 2 of Y is promised", "7 is chosen"):
        assert step in shown
    assert "await kv.get('foo', 1)  ->  7" in shown
    assert b"\x1b[" in command("demo", terminal="utf-8").output


@pytest.mark.parametrize(
    "name", ["CA", "CERT", "KEY", "CLIENT_CA", "ADDRESS", "LISTEN", "METRICS", "RESERVE"]
)
def test_a_carriage_return_in_a_variable_is_shown(name: str, tmp_path: Path) -> None:
    """A shell leaves one when it reads a file with CRLF line ends."""
    folder = tmp_path / "a:b c"  # a variable is one path, not a list
    command("cert", str(folder), "127.0.0.1")
    values = {"CA": "ca.pem", "CERT": "127.0.0.1.pem", "KEY": "127.0.0.1.key"}
    values = {each: str(folder / file) for each, file in values.items()}
    values |= dict.fromkeys(["ADDRESS", "LISTEN", "METRICS"], NOBODY)
    values |= {"CLIENT_CA": str(folder / "client-ca.pem"), "RESERVE": "1GiB"}
    values[name] += "\r"
    variables = {f"PAXOSKV_{each}": value for each, value in values.items()}
    done = command("start", str(tmp_path / "data"), cluster=[NOBODY], **variables)
    assert (done.code, repr(values[name]) in done.error, "\r" in done.error) == (2, True, False)


def test_the_library_explains_a_carriage_return_too(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"CLUSTER": NOBODY, "CA": "ca.pem", "CERT": "a.pem", "KEY": "a.key"}.items():
        monkeypatch.setenv(f"PAXOSKV_{name}", f"{value}\r")
    with pytest.raises(ValueError, match=r"ca\.pem\\r'.*Unix line ends"):
        sync.connect().close()


@pytest.mark.parametrize(
    "args", [["inspect"], ["serve"], ["put", "--cluster", NOBODY, "k", "--file"]]
)
def test_no_message_has_a_raw_carriage_return(args: list[str]) -> None:
    done = command(*args, "missing\r")
    assert (r"missing\r" in done.error, "\r" in done.error) == (True, False)


def test_nothing_that_click_calls_private_or_deprecated_is_used() -> None:
    names = {"make_parser", "add_to_parser"}  # they belong to the parser that click 9 removes
    for kind in click.Command, click.Group, click.Context, click.Parameter, click.Option:
        members = vars(kind).items()
        names |= {name for name, each in members if ":meta private:" in (each.__doc__ or "")}
    for file in Path(paxoskv.tools.cli.__file__).parent.glob("*.py"):
        assert not names & {*re.findall(r"(?:def |\.)(\w+)\(", file.read_text())}, file


@pytest.mark.parametrize("words", ["gateway", "start blank --address 127.0.0.1:1"])
def test_a_mistyped_host_to_listen_on_is_named(words, tmp_path, monkeypatch):
    def unknown(*_):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    monkeypatch.chdir(tmp_path)
    done = command(*words.split(), "--listen", "locahost:1", cluster=["127.0.0.1:1"])
    assert (done.code, "cannot look up locahost: Name or" in done.error) == (2, True)
