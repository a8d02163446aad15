"""An installation on Windows, and a cluster on Linux."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from .shell import PATIENCE, Shell, reserved_address
from .wine import CPYTHON, ENVIRONMENT, ROOT, TOOLS, running_wine

ON_LINUX = {"python": [sys.executable], "paxoskv": [sys.executable, "-m", "paxoskv"]}


@pytest.fixture(scope="session")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """Install the clone as the README says, but share pip and the dependencies, which is faster."""
    if missing := [each for each in TOOLS if not shutil.which(each)]:
        pytest.skip(f"needs {', '.join(missing)}")
    venv = tmp_path_factory.mktemp("venv")
    programs = {name: ["wine", venv / f"Scripts/{name}.exe"] for name in ON_LINUX}
    shell = Shell(ROOT, ENVIRONMENT, {"py": ["wine", CPYTHON / "python.exe"], **programs})
    with running_wine():
        shell.run("py", "-m", "venv", "--without-pip", "--system-site-packages", f"Z:{venv}")
        offline = "--no-index", "--no-build-isolation", "--disable-pip-version-check"
        shell.run("python", "-m", "pip", "install", *offline, "--no-compile", ".[tls]")
        yield shell


@pytest.fixture(scope="session")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Run three durable members with TLS, and yield the variables for their clients."""
    folder = tmp_path_factory.mktemp("members")
    files = {"CA": "ca.pem", "CERT": "app.pem", "KEY": "app.key"}
    variables = {f"PAXOSKV_{kind}": f"{folder}/tls/{file}" for kind, file in files.items()}
    with ExitStack() as stack:
        addresses = [stack.enter_context(reserved_address()) for _ in range(3)]
        shell = Shell(folder, {}, ON_LINUX)
        shell.run("paxoskv", "cert", "tls", "127.0.0.1", "app")
        shell.run("paxoskv", "init", "data", *addresses)
        tls = "--ca=tls/ca.pem", "--cert=tls/127.0.0.1.pem", "--key=tls/127.0.0.1.key"
        for number in "123":
            stack.enter_context(shell.start("paxoskv", "serve", f"data/{number}", *tls))
        variables["PAXOSKV_CLUSTER"] = ",".join(addresses)
        shell.given(**variables).run("paxoskv", "put", "ready", "1", f"--timeout={PATIENCE}")
        yield variables


@pytest.fixture
def windows(installed: Shell, members: dict[str, str], tmp_path: Path) -> Shell:
    return installed._replace(folder=tmp_path).given(**members)


@pytest.fixture
def linux(members: dict[str, str], tmp_path: Path) -> Shell:
    return Shell(tmp_path, members, ON_LINUX)
