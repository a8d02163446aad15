"""What the features call, besides the clients for trio and asyncio."""

from __future__ import annotations

import json
import subprocess
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any, Final, TypeVar, cast

import trio
from click.testing import CliRunner

from bench.harness import janitor
from bench.harness.cluster import LISTENING, PAXOSKV, START_TIMEOUT, free_addresses
from paxoskv.tools.cli import cli

_ResultT = TypeVar("_ResultT")

ROOT: Final = "bench/"
"""The prefix of all keys."""

TIMEOUT: Final = 60
"""Seconds that a request may take. On a busy machine, the default would end a long run."""


@dataclass
class Blocking:
    """Gives the client for threads, and its results, the syntax of the other two. Never yields."""

    wrapped: Any

    def __getattr__(self, name: str) -> Callable[..., Blocking]:
        return lambda *args, **options: Blocking(getattr(self.wrapped, name)(*args, **options))

    def __await__(self) -> Generator[None, None, Any]:
        yield from ()
        return self.wrapped

    async def __aiter__(self) -> AsyncIterator[Any]:
        for item in self.wrapped:
            yield item

    async def __anext__(self) -> Any:
        return next(self.wrapped)

    async def __aenter__(self) -> Any:
        return self.wrapped.__enter__()

    async def __aexit__(self, *error: object) -> Any:
        return self.wrapped.__exit__(*error)


def without_loop(coroutine: Coroutine[Any, Any, _ResultT]) -> _ResultT:
    """Run a coroutine that never yields. In an event loop, it could not make blocking calls."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(_ResultT, end.value)
    raise AssertionError("the coroutine has yielded")


@dataclass
class Command:
    """The command ``paxoskv``, for the cluster with these addresses."""

    addresses: list[str]

    def run(self, name: str, *words: str, stdin: str = "") -> str:
        """Return what it prints. It runs in this process, since a start costs thousands of keys."""
        done = CliRunner().invoke(cli, self.words(name, *words), stdin, catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done.stdout  # a long command also reports its progress, on standard error

    def spawn(self, name: str, *words: str) -> str:
        """Return what it prints as a process of its own."""
        command = [*PAXOSKV, *self.words(name, *words)]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT)

    def words(self, name: str, *words: str) -> list[str]:
        """Return the arguments of a subcommand."""
        cluster = ",".join(self.addresses)
        return [*name.split(), f"--cluster={cluster}", f"--timeout={TIMEOUT}", *words]


@dataclass
class Gateway:
    """The gateway's process, a connection to it, and a token for the keys under ``ROOT``."""

    pid: int
    connection: HTTPConnection
    token: str

    def ask(self, method: str, path: str, body: bytes | None = None) -> Any:
        """Return the JSON of the response."""
        self.connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": self.token})
        response = self.connection.getresponse()
        answer = response.read()
        assert response.status == 200, (path, response.status, answer)
        return json.loads(answer)


@asynccontextmanager
async def open_gateway(command: Command) -> AsyncIterator[Gateway]:
    """Run a gateway for an ``async with`` block."""
    token = await trio.to_thread.run_sync(command.run, "token add", "bench", f"--write={ROOT}")
    (address,) = free_addresses(1)
    words = [*PAXOSKV, *command.words("gateway", f"--listen={address}", "--log-level=error")]
    process = await trio.lowlevel.open_process(words, stderr=subprocess.PIPE)
    janitor.entrust(process.pid)
    assert process.stderr
    try:
        with trio.fail_after(START_TIMEOUT):
            said = await process.stderr.receive_some()
        assert LISTENING.encode() in said, said
        yield Gateway(process.pid, HTTPConnection(*address, timeout=10 * TIMEOUT), token.strip())
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            await process.stderr.aclose()
