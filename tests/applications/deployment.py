"""Run an example of ``docs/applications.md`` with its command, and the certificate of the setup."""

from __future__ import annotations

import http.client
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from pathlib import Path
from typing import Any, NamedTuple

import trio

import paxoskv
from bench.harness.certificates import Files
from bench.harness.cluster import Acceptor, acceptor_processes, free_addresses, run_command
from paxoskv.net.certificates import client_context
from tests.programs import running

from . import work

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "applications.md").read_text(encoding="utf-8")
PRINTED = dict(re.findall(r"^```python\n# (\S+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))
COMMANDS = dict(zip(PRINTED, re.findall(r"^```sh\n(.*)", PAGE, re.MULTILINE), strict=True))
(NAMESPACE,) = re.findall(r'call `connect\(namespace="(.*?)"\)`', PAGE)


def in_namespace(code: str) -> str:
    """Change a program as the page says for the certificate of the setup."""
    return code.replace(".connect()", f".connect(namespace={NAMESPACE!r})")


MODULES = {name: in_namespace(code) for name, code in PRINTED.items()}

BUG = """
import os, trio, paxoskv

async def fail_on_request():
    while not os.path.exists(f"bug-{os.getpid()}"):
        await trio.sleep(0.05)
    raise ZeroDivisionError("a planted bug")

def with_bug(self, client, *args, right=paxoskv.KV.__init__):
    right(self, client, *args)
    client.watching.start(fail_on_request)

paxoskv.KV.__init__ = with_bug
"""
"""Before an example, this lets a file named ``bug-PID`` end the client of that process."""


class Event(NamedTuple):
    """What the module ``work`` has recorded: the number of a report or a token, and the process."""

    number: int
    pid: int


class Deployment:
    """A directory with the examples, and a cluster for them.

    Attributes:
        kv: a client of the test itself, in the namespace of the examples.
        address: where a web server shall listen.
    """

    def __init__(
        self, folder: Path, acceptors: list[Acceptor], kv: paxoskv.KV, env: dict[str, str]
    ) -> None:
        self.folder = folder
        self.acceptors = acceptors
        self.kv = kv
        self.env = env
        (self.address,) = free_addresses(1)

    @property
    def log(self) -> str:
        """What the command has printed."""
        return (self.folder / "log").read_text()

    def events(self, kind: str) -> list[Event]:
        *lines, _unfinished = (self.folder / work.EVENTS).read_text().split("\n")
        return [Event(*rest) for name, *rest in map(json.loads, lines) if name == kind]

    def running(self, module: str, *options: str) -> AbstractAsyncContextManager[trio.Process]:
        """Run the page's command for a module. At the end, kill all that is left of it."""
        words = shlex.split(COMMANDS[module].removeprefix("python -m "))
        command = [sys.executable, "-m", *words, *options]
        return running(command, self.folder / "log", cwd=self.folder, env=self.env)

    async def request(self, method: str, path: str) -> tuple[int, Any]:
        """Return the status and the JSON of a response. The status is 0 if there was none."""

        def send() -> tuple[int, Any]:
            with closing(http.client.HTTPConnection(*self.address, timeout=60)) as connection:
                connection.request(method, path)
                with connection.getresponse() as response:
                    ok = response.status == 200
                    return response.status, json.load(response) if ok else None

        try:
            return await trio.to_thread.run_sync(send)
        except (ConnectionError, http.client.HTTPException):
            await trio.sleep(0.05)
            return 0, None


async def stop(process: trio.Process) -> int:
    """Shut a server down as an operator does, and return its exit code."""
    process.terminate()
    with trio.fail_after(60):
        return await process.wait()


@asynccontextmanager
async def deploy(folder: Path) -> AsyncIterator[Deployment]:
    for name, code in MODULES.items():
        (folder / name).write_text(code)
    shutil.copy(work.__file__, folder)
    (folder / work.EVENTS).touch()
    tls = folder / "tls"
    setup = (DOCS / "setup.md").read_text(encoding="utf-8")
    (for_app,) = re.findall(r"(?m)^paxoskv cert \./tls (app .*)", setup)
    for arguments in "127.0.0.1", for_app:
        await run_command("cert", str(tls), *shlex.split(arguments))
    files = Files(tls / "ca.pem", tls / "app.pem", tls / "app.key")
    member = Files(files.ca, tls / "127.0.0.1.pem", tls / "127.0.0.1.key")
    options = *member.options, "--client-ca", str(tls / "client-ca.pem")
    async with acceptor_processes(3, *options) as acceptors:
        addresses = [each.address for each in acceptors]
        env = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),  # for gunicorn's control socket
            "PAXOSKV_CLUSTER": ",".join(addresses),
            **{f"PAXOSKV_{name.upper()}": str(file) for name, file in files._asdict().items()},
        }
        async with paxoskv.open_kv(addresses, ssl_context=client_context(*files)) as kv:
            yield Deployment(folder, acceptors, kv.namespaced(NAMESPACE), env)
