"""Running programs, and the commands on the pages of the manual."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
PATIENCE = 240  # seconds


def require(*programs: str) -> None:
    if missing := [each for each in programs if not shutil.which(each)]:
        pytest.skip(f"not installed: {', '.join(missing)}")


def attempt(*words: object, **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*map(str, words)], capture_output=True, text=True, check=False, **options
    )


def run(*words: object, **options: Any) -> str:
    """Run a program, which must succeed, and return its output."""
    done = attempt(*words, **options)
    assert done.returncode == 0, f"{words}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout.strip()


def until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.5)


def block(page: str, containing: str) -> str:
    """Return the only block of shell commands on a page that contains some text."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    blocks = re.findall(r"^```sh\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    (found,) = (each for each in blocks if containing in each)
    return found


def environment(**more: object) -> dict[str, str]:
    ours = {name: val for name, val in os.environ.items() if not name.startswith("PAXOSKV_")}
    return ours | {name: str(val) for name, val in more.items()}


def unique_name() -> str:
    return f"paxoskv-test-{os.getpid()}-{secrets.token_hex(2)}"  # each run draws the same token


@contextmanager
def private_network() -> Iterator[str]:
    """Make a network without a way out. At the end, remove it and the containers with its label."""
    name = unique_name()
    run("docker", "network", "create", "--internal", name)
    try:
        yield name
    finally:
        for each in run("docker", "ps", "--all", "--quiet", "--filter", f"label={name}").split():
            logs = attempt("docker", "logs", "--tail", 40, each)
            print(logs.stdout, logs.stderr)  # for the report of a test that fails
            run("docker", "rm", "--force", "--volumes", each)
        run("docker", "network", "rm", name)


def inspect(container: str) -> dict[str, Any]:
    return json.loads(run("docker", "container", "inspect", container))[0]


def http(
    host: str, port: int, path: str, body: bytes | None = None, token: str = ""
) -> tuple[int, bytes]:
    """GET, or PUT if there is a body. The status is 0 if nothing answers."""
    headers = {"X-Consul-Token": token} if token else {}
    with closing(HTTPConnection(host, port, timeout=30)) as connection:
        try:
            connection.request("GET" if body is None else "PUT", path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, HTTPException):
            return 0, b""


def probe(container: str, path: str, port: int = 9331) -> int:
    """Ask a container at its own address, as a kubelet would, and return the status."""
    (network,) = inspect(container)["NetworkSettings"]["Networks"].values()
    return http(network["IPAddress"], port, path)[0] if network["IPAddress"] else 0
