"""`paxoskv serve` processes on loopback, for benchmarks and for tests."""

from __future__ import annotations

import os
import signal
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import trio

PAXOSKV = (sys.executable, "-m", "paxoskv")
"""The command `paxoskv`, of the Python that runs here."""

LISTENING = "listening on "
"""What the line begins with in which an acceptor says where it listens."""

START_TIMEOUT = 30.0
"""Seconds until an acceptor must say where it listens."""


class Address(NamedTuple):
    """An address on loopback. ``str(address)`` is ``HOST:PORT``."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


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

    def signal(self, number: signal.Signals) -> None:
        """Send it a signal, if it still runs."""
        if self.process.poll() is None:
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

    Each is left with a connection that has just ended. So for a minute, the system gives its port
    only to a server that asks for that very one.
    """
    addresses = []
    with ExitStack() as stack:
        for _ in range(count):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            addresses.append(Address(*listener.getsockname()))
            with socket.create_connection(addresses[-1]):
                listener.accept()[0].close()
    return addresses


async def start_acceptor(directory: Path, *options: str) -> Acceptor:
    """Start `paxoskv serve DIRECTORY`, and wait until it listens.

    Args:
        directory: the data directory.
        options: further options of `paxoskv serve`.

    Raises:
        RuntimeError: it ended instead. The message is what it printed.
        trio.TooSlowError: it did neither within ``START_TIMEOUT``.
    """
    # A file and no pipe: nobody reads what it says later, and a full pipe would stop it.
    log = directory.with_name(f"{directory.name}.log")
    with log.open("wb") as file:
        process = await trio.lowlevel.open_process(
            [*PAXOSKV, "serve", str(directory), *options], stderr=file
        )
    try:
        with trio.fail_after(START_TIMEOUT):
            said = await _until_it_listens(process, log)
    except BaseException:
        process.kill()  # nobody else knows this process
        with trio.CancelScope(shield=True):
            await process.wait()
        raise
    return Acceptor(directory, options, said[-1].removeprefix(LISTENING), process, said)


async def _until_it_listens(process: trio.Process, log: Path) -> list[str]:
    """Wait until an acceptor has said where it listens. Return its lines up to that one."""
    while True:
        ended = process.poll() is not None
        text = await trio.Path(log).read_text()
        *lines, _ = text.split("\n")  # the last one is unfinished
        for count, line in enumerate(lines, 1):
            if line.startswith(LISTENING):
                return lines[:count]  # whether more have come by now is a matter of chance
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
    """
    acceptors: list[Acceptor] = []
    with tempfile.TemporaryDirectory() as scratch:
        base = Path(scratch, "cluster")
        addresses = map(str, free_addresses(count))
        await trio.run_process(
            [*PAXOSKV, "init", str(base), *addresses], capture_stdout=True, capture_stderr=True
        )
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
