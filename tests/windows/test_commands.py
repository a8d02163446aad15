"""Every command has help, and either works or refuses in one line."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from urllib.request import ProxyHandler, Request, build_opener

import click
import pytest

from paxoskv.tools.cli import cli

from .shell import PATIENCE, Shell, reserved_address

pytestmark = pytest.mark.release


def names(group: click.Group) -> Iterator[str]:
    """Yield the full name of each command below a group."""
    for name in group.list_commands(click.Context(group)):
        if isinstance(command := group.commands[name], click.Group):
            yield from (f"{name} {each}" for each in names(command))
        else:
            yield name


# For each command: what prepares it on Linux, its arguments, and a part of its output.
WORKING = {
    "get": ("", "ready", '"val":1'),
    "put": ("", "put 2", '"val":2'),
    "create": ("", "create 3", '"val":3'),
    "set": ("", "set 0 4", '"val":4'),
    "propose": ("", "ready 0 5", '"val":1'),
    "delete": ("put delete 1", "delete", '"deleted":true'),
    "transact": ("", "--if ready 0 --put t/a 1 --put t/b 2", '"val":2'),
    "history": ("", "ready", '"ver":0'),
    "scan": ("", "read", '"key":"ready"'),
    "watch": ("", "ready --limit=1", '"val":1'),
    "status": ("", "--all", '"up":true'),
    "members": ("", "", '"state":"member"'),
    "compact": ("", "put", ""),
    "purge": ("", "purge/ --enable", "purged 0"),
    "inspect": ("backup saved", "saved", '"live":'),
    "export": ("", "read", '"key":"ready"'),
    "token add": ("", "added --read=a/", ""),
    "token list": ("token add listed --read=a/", "", "listed"),
    "token revoke": ("token add revoked --read=a/", "revoked", ""),
}
WITH_OWN_TESTS = {"demo", "dev", "playground", "import", "bootstrap", "contenders"}


@pytest.mark.parametrize("name", [*names(cli)])
def test_help(windows: Shell, name: str) -> None:
    assert f"Usage: paxoskv {name}".encode() in windows.run("paxoskv", *name.split(), "--help")


@pytest.mark.parametrize("name", WORKING)
def test_a_client_command(windows: Shell, linux: Shell, name: str) -> None:
    preparation, arguments, expected = WORKING[name]
    if preparation:
        linux.run("paxoskv", *preparation.split())
    assert expected.encode() in windows.run("paxoskv", *name.split(), *arguments.split())


@pytest.mark.parametrize(
    "command",
    [*sorted({*names(cli)} - {*WORKING} - WITH_OWN_TESTS), "dev data", "lock a -- cmd --help"],
)
def test_every_other_command_refuses(windows: Shell, command: str) -> None:
    windows.refuses("paxoskv", *command.split(), code=6)


def test_contenders(windows: Shell, linux: Shell) -> None:
    with linux.start("paxoskv", "lock", "c", "--owner=tux", "--", "sh", "-c", "echo; cat") as lock:
        lock.line()
        assert b"tux" in windows.run("paxoskv", "contenders", "c")


def test_a_backup_is_exported_and_bootstrapped(installed: Shell, linux: Shell) -> None:
    linux.run("paxoskv", "backup", "saved")
    windows, saved = installed._replace(folder=linux.folder), (linux.folder / "saved").read_bytes()
    assert b'"val":1' in windows.run("paxoskv", "export", "ready", "--from=saved")
    with reserved_address() as address:
        cluster = f"--cluster={address}"
        with linux._replace(variables={}).start(
            "paxoskv", "start", "new", f"--address={address}", cluster
        ):
            windows.run("paxoskv", "bootstrap", "--from=-", cluster, "--timeout=60", stdin=saved)
            assert windows.run("paxoskv", "get", "ready", "--raw", cluster) == b"1"


@pytest.mark.parametrize("text", ["*", "~", "$USERNAME %USERNAME% 世界"])
def test_arguments_arrive_as_typed(windows: Shell, linux: Shell, text: str) -> None:
    (windows.folder / "a-match").touch()
    windows.run("paxoskv", "put", text, text)
    assert linux.run("paxoskv", "get", text, "--raw").decode() == text


def test_bytes_pass_through_pipes(windows: Shell) -> None:
    binary = bytes(range(256)) + b"\r\n\x1a\n"
    windows.run("paxoskv", "put", "binary", "--file", "-", stdin=binary)
    assert windows.run("paxoskv", "get", "binary", "--raw") == binary


@pytest.mark.parametrize("command", ["export", "scan"])
def test_output_survives_a_redirection(windows: Shell, linux: Shell, command: str) -> None:
    linux.run("paxoskv", "put", key := f"{command}/世界", "Grüße")
    output = windows.given(PYTHONUTF8="1").run("paxoskv", command, f"{command}/")
    linux.run("paxoskv", "delete", key)
    # This is what `>` does in Windows PowerShell: it decodes by the console's code page.
    (windows.folder / "keys").write_text(output.decode("cp437").strip() + "\r\n", "utf-16")
    windows.run("paxoskv", "import", "keys")
    assert linux.run("paxoskv", "get", key, "--raw").decode() == "Grüße"


def test_ctrl_c_exits_with_130(windows: Shell) -> None:
    with windows.start("paxoskv", "watch", "ready") as watch:
        assert json.loads(watch.line())["val"] == 1
        assert watch.press_ctrl_c() == 130


SIGNALLED = """
import signal, sys
from paxoskv._start import main

def interrupt(event, arguments):
    if event == "open" and str(arguments[0]).endswith("saved"):
        signal.raise_signal(signal.{})

sys.addaudithook(interrupt)
main()
"""


@pytest.mark.parametrize(("name", "code"), [("SIGINT", 130), ("SIGBREAK", 149)])
def test_an_interrupted_job_does_not_exit_as_taken(windows: Shell, name: str, code: int) -> None:
    (windows.folder / "saved").touch()
    windows.run("python", "-c", SIGNALLED.format(name), "inspect", "saved", code=code)


def test_a_closed_pipe_exits_with_141(windows: Shell, linux: Shell) -> None:
    linux.run("paxoskv", "put", "piped", "1")
    with windows.start("paxoskv", "watch", "piped") as watch:
        watch.line()
        watch.stdout.close()
        linux.run("paxoskv", "put", "piped", "2")
        assert watch.wait(PATIENCE) == 141


def test_a_refused_connection_is_explained(windows: Shell) -> None:
    with reserved_address() as address:
        assert b"refused" in windows.run("paxoskv", "status", f"--cluster={address}", code=4)


def fetch(url: str, data: bytes | None = None) -> bytes:
    request = Request(url, data, method="PUT" if data else "GET")
    with build_opener(ProxyHandler({})).open(request, timeout=PATIENCE) as response:
        return response.read()


def test_dev_runs_in_memory_and_says_so(windows: Shell) -> None:
    with windows.start("paxoskv", "dev", "--port=0", "--gateway") as dev:
        assert dev.line().startswith("Remove-Item env:PAXOSKV_CA")
        assert re.fullmatch(r'\$env:PAXOSKV_CLUSTER = "[0-9.:,]+"', dev.line())
        gateway = dev.line().split('"')[1]
        fetch(f"http://{gateway}/v1/kv/color", b"green")
        assert fetch(f"http://{gateway}/v1/kv/color?raw") == b"green"
        assert dev.press_ctrl_c() == 0
        assert b"from memory. Ctrl-C stops the cluster and discards the data" in dev.stderr.read()
    assert not [*windows.folder.iterdir()]


def test_the_playground(windows: Shell) -> None:
    with windows.start("paxoskv", "playground", "--port=0", "--no-browser") as server:
        assert b"<html" in fetch(server.line())
        assert server.press_ctrl_c() == 0
