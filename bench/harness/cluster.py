"""`paxoskv serve` processes on loopback, for benchmarks and for tests."""

from __future__ import annotations

import os
import signal
import socket
import sys
import tempfile
import tomllib
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import trio

from . import health, janitor

PAXOSKV = (sys.executable, "-m", "paxoskv")
"""The command `paxoskv`, run by the current interpreter."""

LISTENING = "listening on "
"""The prefix of the log line that gives an acceptor's address."""

START_TIMEOUT = 30.0
"""Seconds that an acceptor may take to start listening."""

_MEMBER_VARIABLES = {
    f"PAXOSKV_{name}"
    for name in ("LISTEN", "KEEP", "RESERVE", "METRICS", "CA", "CERT", "KEY", "CLIENT_CA")
}
"""A shell or a container may have these for a real cluster. They must not affect our acceptors."""


class Address(NamedTuple):
    """An address on loopback. ``str(address)`` is ``HOST:PORT``."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Address:
        """Return the address ``HOST:PORT``."""
        host, _, port = text.rpartition(":")
        return cls(host, int(port))


class Acceptor:
    """One `paxoskv serve` process.

    Attributes:
        directory: its data directory.
        options: the options that `paxoskv serve` was started with.
        address: where it listens, ``HOST:PORT``.
        process: the process.
        said: the lines that it printed on standard error until it listened.
    """

    def __init__(
        self,
        directory: Path,
        options: Sequence[str],
        address: str,
        process: trio.Process,
        said: list[str],
    ) -> None:
        self.directory = directory
        self.options = options
        self.address = address
        self.process = process
        self.said = said
        self._was_signalled = False

    @property
    def log(self) -> Path:
        """The file with its standard error."""
        return _log_of(self.directory)

    def check(self) -> None:
        """Raise ``MemberError`` if it has ended or is stopped, unless :meth:`signal` was used."""
        if not self._was_signalled:
            health.check(f"the acceptor at {self.address}", self.process, self.log)

    @property
    def member_address(self) -> str:
        """Its address in the cluster, which differs from ``address`` with ``--listen``."""
        settings = tomllib.loads((self.directory / "acceptor.toml").read_text(encoding="utf-8"))
        addresses: dict[str, str] = {each["id"]: each["address"] for each in settings["members"]}
        return addresses[settings["acceptor"]]

    def signal(self, number: signal.Signals) -> None:
        """Send it a signal, if it still runs."""
        if self.process.poll() is None:
            self._was_signalled = True
            os.kill(self.process.pid, number)

    async def kill(self) -> None:
        """Kill it, as a crash would."""
        self.signal(signal.SIGKILL)
        await self.process.wait()

    async def start_again(self) -> Acceptor:
        """Start a new process on its directory, after this one has ended. Return the new one."""
        return await start_acceptor(self.directory, *self.options)

    async def end(self) -> int:
        """Stop it cleanly, and return its exit code."""
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGTERM)
        return await self.process.wait()


def free_addresses(count: int) -> list[Address]:
    """Return ``count`` loopback addresses on which nothing listens.

    Each port is left with a connection in TIME_WAIT. For a minute, the kernel therefore gives it
    only to a server that asks for it by number.
    """
    addresses = []
    with ExitStack() as stack:
        for _ in range(count):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            addresses.append(Address(*listener.getsockname()))
            with socket.create_connection(addresses[-1]):
                listener.accept()[0].close()
    return addresses


async def run_command(*arguments: str) -> None:
    """Run the command `paxoskv` with these arguments.

    Raises:
        RuntimeError: it failed. The message includes its standard error.
    """
    done = await trio.run_process(
        [*PAXOSKV, *arguments], capture_stdout=True, capture_stderr=True, check=False
    )
    if done.returncode:
        stderr = done.stderr.decode(errors="replace").strip()
        raise RuntimeError(f"paxoskv {' '.join(arguments)} exited with {done.returncode}: {stderr}")


async def start_acceptor(directory: Path, *options: str) -> Acceptor:
    """Start `paxoskv serve DIRECTORY`, and wait until it listens.

    Args:
        directory: the data directory.
        options: further options of `paxoskv serve`.

    Raises:
        RuntimeError: it ended instead. The message is what it printed.
        trio.TooSlowError: it did neither within ``START_TIMEOUT``.
    """
    # A file, not a pipe: later output is not read, and a full pipe would block the acceptor.
    log = _log_of(directory)
    variables = {name: os.environ[name] for name in os.environ.keys() - _MEMBER_VARIABLES}
    with log.open("wb") as file:
        process = await trio.lowlevel.open_process(
            [*PAXOSKV, "serve", str(directory), *options], stderr=file, env=variables
        )
    janitor.entrust(process.pid)
    try:
        with trio.fail_after(START_TIMEOUT):
            said = await _until_it_listens(process, log)
    except BaseException:
        process.kill()  # the caller has no handle to this process
        with trio.CancelScope(shield=True):
            await process.wait()
        raise
    return Acceptor(directory, options, said[-1].removeprefix(LISTENING), process, said)


def _log_of(directory: Path) -> Path:
    return directory.with_name(f"{directory.name}.log")


async def _until_it_listens(process: trio.Process, log: Path) -> list[str]:
    """Wait until an acceptor has logged its address. Return its log up to that line."""
    while True:
        ended = process.poll() is not None
        text = await trio.Path(log).read_text()
        *lines, _ = text.split("\n")  # the last one is unfinished
        for count, line in enumerate(lines, 1):
            if line.startswith(LISTENING):
                return lines[:count]  # later lines may or may not be there yet
        if ended:
            raise RuntimeError(text)
        await trio.sleep(0.01)


@asynccontextmanager
async def acceptor_processes(count: int = 3, *options: str) -> AsyncIterator[list[Acceptor]]:
    """Run acceptors as processes, in a temporary directory, for an ``async with`` block.

    A caller that starts one of them again replaces the old one in the list, so that the new one is
    killed at the end as well.

    Args:
        count: how many acceptors to run.
        options: further options of `paxoskv serve`.

    Raises:
        RuntimeError: `init` or `serve` failed. The message includes its standard error.
    """
    acceptors: list[Acceptor] = []
    with tempfile.TemporaryDirectory() as scratch:
        janitor.entrust(scratch)
        base = Path(scratch, "cluster")
        addresses = map(str, free_addresses(count))
        await run_command("init", str(base), *addresses)
        try:
            for number in range(1, count + 1):
                acceptor = await start_acceptor(base / str(number), *options)
                acceptors.append(acceptor)  # now, so that it ends even if the next does not start
            yield acceptors
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 10):
                for acceptor in acceptors:
                    acceptor.signal(signal.SIGCONT)
                    acceptor.signal(signal.SIGKILL)
                    await acceptor.process.wait()


@asynccontextmanager
async def measured_acceptors(count: int = 3, *options: str) -> AsyncIterator[list[Acceptor]]:
    """Like :func:`acceptor_processes`, but :meth:`~Acceptor.check` each at the end of the block."""
    async with acceptor_processes(count, *options) as acceptors:
        yield acceptors
        for acceptor in acceptors:
            acceptor.check()
