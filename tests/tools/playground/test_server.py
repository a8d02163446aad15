"""The server and its command, on real sockets."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any, TypeAlias

import pytest
import trio

from paxoskv.tools.playground.server import playground_server
from paxoskv.tools.playground.view import MAX_MOVES, MAX_VALUE_CHARACTERS
from tests.tiers import sample
from tests.tools.cli.shell import command

Fetch: TypeAlias = Callable[..., Awaitable[tuple[HTTPResponse, str]]]

WITH_SLOW_OUTPUT = """
import time
from paxoskv.tools.cli import _log, main

write, _log.EXIT_WAIT = _log._write, 60
_log._write = lambda *arguments: time.sleep(0.2) or write(*arguments)
main()
"""


def request(port: int, path: str, body: Any = None, **headers: str) -> tuple[HTTPResponse, str]:
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return response, response.read().decode()
    finally:
        connection.close()


@pytest.fixture
async def fetch(nursery: trio.Nursery) -> AsyncIterator[Fetch]:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    with listener.socket:
        nursery.start_soon(playground_server().serve, [listener])
        yield lambda *args, **more: trio.to_thread.run_sync(lambda: request(port, *args, **more))
        nursery.cancel_scope.cancel()


@pytest.mark.real_time
async def test_the_page_loads_nothing_from_another_host(fetch: Fetch) -> None:
    paths = [""]
    for path in paths:
        response, text = await fetch(f"/{path}")
        assert response.status == 200
        policy = response.headers["Content-Security-Policy"]
        assert policy.startswith("default-src 'none';")
        assert not re.search(r"unsafe|\*|:", policy)
        paths += re.findall(r'(?:src=|href=|from )"(?:\./)?(.*?)"', text)
    assert {"page.js", "diagram.js", "style.css"} <= {*paths}


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("host", "status"),
    [("localhost:1", 200), ("[::1]", 200), ("example.org", 403), ("127.0.0.1.example.org", 403)],
)
async def test_only_loopback_names_are_served(fetch: Fetch, host: str, status: int) -> None:
    assert (await fetch("/", Host=host))[0].status == status
    assert (await fetch("/replay", "", Host=host))[0].status == status


@pytest.mark.real_time
async def test_other_paths_and_methods_are_refused(fetch: Fetch) -> None:
    for path in "/../server.py", "/static/page.js", "/server.py":
        assert (await fetch(path))[0].status == 404
    assert (await fetch("/replay"))[0].status == 405
    assert (await fetch("/", ""))[0].status == 405


@pytest.mark.real_time
async def test_the_largest_situation_is_replayed_and_nothing_is_kept(fetch: Fetch) -> None:
    _, before = await fetch("/replay", "")
    values = [each * MAX_VALUE_CHARACTERS for each in ("%F0%9F%8D%B5", "%F0%9F%8D%B0")]
    moves = ".".join(["write-X", *["duplicate-XA"] * (MAX_MOVES - 1)])
    _, text = await fetch("/replay", f"X={values[0]}&Y={values[1]}&moves={moves}")
    assert len(json.loads(text)["steps"]) == MAX_MOVES
    assert (await fetch("/replay", ""))[1] == before


BAD = {
    "moves=write-X.AX": "Move 2, “AX”, is not possible",
    "moves=write-X.": "Move 2, “”, is not possible",
    "moves=" + "z" * 5000: f"“{'z' * 20}…”",
    "moves=" + "XA." * MAX_MOVES + "XA": "up to 500 moves",
    "moves=" + "XA." * 20_000: "too long",
    "lesson=raft": "no lesson “raft”",
    "repaired=all": "no rule “all”",
    "broken=all": "no rule “all”",
    "lesson=write&broken=votes": "not both",
    "colour=red": "unknown part “colour”",
    "X=" + "a" * 41: "up to 40 printable characters",
    "X=%0A": "printable",
    "X=coffee": "different values",
    "X=%FF": "damaged",
    "nonsense": "damaged",
}


@pytest.mark.real_time
async def test_a_bad_address_gets_a_clear_message(fetch: Fetch) -> None:
    for fragment, message in BAD.items():
        response, text = await fetch("/replay", fragment)
        assert response.status in (400, 413)
        assert message in text


def test_a_port_that_is_in_use_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = command("playground", "--no-browser", "--port", str(taken.getsockname()[1]))
    assert done.code == 6
    assert "choose another port with --port" in done.error


@pytest.mark.processes
@pytest.mark.parametrize("options", sample([[], ["--no-browser"]], [[]]))
def test_the_command_serves_without_rocksdict(options: list[str], tmp_path: Path) -> None:
    """The browser is a script that stays open, as one in a terminal does.

    It shares the command's output, and must not overtake the address, even if that is written late.
    """
    (tmp_path / "rocksdict.py").write_text("raise ImportError('hidden')")
    browser = tmp_path / "browser"
    browser.write_text('#!/bin/sh\necho "opened $1"\nexec cat\n')
    browser.chmod(0o755)
    with subprocess.Popen(
        [sys.executable, "-c", WITH_SLOW_OUTPUT, "playground", "--port", "0", *options],
        env=os.environ | {"PYTHONPATH": str(tmp_path), "BROWSER": str(browser)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            first = process.stdout.readline()
            url = re.fullmatch(r"http://127\.0\.0\.1:(\d+)/\n", first)
            assert url, first
            if not options:
                assert process.stdout.readline() == f"opened {url[0]}"
            assert "Paxos playground" in request(int(url[1]), "/")[1]
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
            assert process.communicate()[0] == ""
        finally:
            process.kill()


@pytest.mark.processes
@pytest.mark.parametrize("wrapper", [["nohup"], []])
def test_a_hangup_ends_the_command_except_under_nohup(wrapper: list[str]) -> None:
    words = [*wrapper, sys.executable, "-m", "paxoskv", "playground", "--no-browser", "--port", "0"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
        try:
            port = int(process.stdout.readline().rpartition(":")[2].strip("/\n"))
            process.send_signal(signal.SIGHUP)
            if wrapper:
                for _ in range(3):  # the first may overtake the signal
                    assert "Paxos playground" in request(port, "/")[1]
                process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()


@pytest.mark.processes
def test_no_other_command_or_client_loads_the_broken_rules() -> None:
    modules = "paxoskv.tools.cli, paxoskv.sync, paxoskv.aio"
    program = f"import sys, {modules}; assert 'paxoskv.tools.playground' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)
