"""The processes: acceptors and clients, which are killed, stopped and started again."""

from __future__ import annotations

import os
import re
import resource
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from .proxy import Proxy

ROOT = Path(__file__).parents[2]
START_TIMEOUT = 30.0
"""Seconds until a process must be ready."""

KEPT = 4096
"""How many bytes of what a process says are kept in memory; the log has all of it."""

UNAVAILABLE, REFUSED = 4, 6
"""Exit codes."""

LISTENING = re.compile(rb"^listening on .*:(\d+)\n", re.MULTILINE)


class Machine:
    """A process that may be started again after its end.

    What it says on standard error goes into a log.
    """

    def __init__(self, log: Path, nursery: trio.Nursery) -> None:
        self.log = log
        self._nursery = nursery
        self._process: trio.Process | None = None
        self.said = bytearray()  # the first ``KEPT`` bytes since the last start, roughly

    @property
    def process(self) -> trio.Process:
        assert self._process is not None, "not started"
        return self._process

    @property
    def runs(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def signal(self, number: signal.Signals) -> None:
        """Send it a signal, if it runs."""
        if self.runs:
            os.kill(self.process.pid, number)

    async def kill(self) -> None:
        """Kill it, as a crash would."""
        self.signal(signal.SIGKILL)
        if self._process is not None:
            await self._process.wait()

    async def _open(self, command: list[str]) -> None:
        # Shielded, so that no process begins that this object does not know.
        with trio.CancelScope(shield=True):
            process = await trio.lowlevel.open_process(
                [sys.executable, "-m", *command],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                cwd=ROOT,
            )
        self._process = process
        self.said = bytearray()
        self._nursery.start_soon(self._listen, process, self.said)

    async def _listen(self, process: trio.Process, said: bytearray) -> None:
        assert process.stderr is not None
        with self.log.open("ab", buffering=0) as file:
            async for data in process.stderr:
                file.write(data)
                if len(said) < KEPT:
                    said += data


class Acceptor(Machine):
    """A ``paxoskv serve`` process behind its proxy. If it ``is_leaving``, it may be removed."""

    def __init__(self, directory: Path, proxy: Proxy, log: Path, nursery: trio.Nursery) -> None:
        super().__init__(log, nursery)
        self.directory = directory
        self.proxy = proxy
        self._limit = resource.RLIM_INFINITY
        self.address = "{}:{}".format(*proxy.address)
        self.is_leaving = self._is_scrapped = False
        self._starting = trio.Lock()

    async def scrap(self) -> None:
        """Kill it, and never start it again."""
        async with self._starting:
            self._is_scrapped = True
            await self.kill()

    async def start(self) -> None:
        """Start it, and wait until it listens, unless it is scrapped or was removed.

        Raises:
            RuntimeError: it ended instead; the message is what it said.
            trio.TooSlowError: it did neither.
        """
        async with self._starting:
            if not self._is_scrapped:
                await self._start()

    async def _start(self) -> None:
        await self._open(["paxoskv", "serve", str(self.directory), "--listen", "127.0.0.1:0"])
        with trio.fail_after(START_TIMEOUT):
            while (found := LISTENING.search(self.said)) is None:
                if has_ended := not self.runs:
                    await trio.sleep(0.1)  # until its last words are read
                if self.is_leaving and b"was removed" in self.said:
                    self.proxy.port = 0
                    return
                if has_ended:
                    raise RuntimeError(f"acceptor did not start: {self.said.decode()}")
                await trio.sleep(0.01)
        self.proxy.port = int(found[1])

    def fill_disk(self) -> None:
        """Let none of its files grow any more, as on a full disk."""
        self._set_limit(0)

    def empty_disk(self) -> None:
        self._set_limit(self._limit)

    def _set_limit(self, limit: int) -> None:
        if self.runs:
            _, self._limit = resource.prlimit(self.process.pid, resource.RLIMIT_FSIZE)
            limits = (limit, self._limit)
            resource.prlimit(self.process.pid, resource.RLIMIT_FSIZE, limits)


class Client(Machine):
    """A ``tests.chaos.client`` process. Each start has a name and a history of its own."""

    def __init__(
        self, name: str, addresses: list[str], scratch: Path, nursery: trio.Nursery
    ) -> None:
        super().__init__(scratch / f"{name}.log", nursery)
        self._name = name
        self._addresses = addresses
        self._scratch = scratch
        self._starts = 0

    async def start(self, seed: int) -> None:
        """Start it, and wait until it has opened its history."""
        name = f"{self._name}.{self._starts}"
        self._starts += 1
        history = self._scratch / f"{name}.jsonl"
        await self._open(["tests.chaos.client", name, str(history), str(seed), *self._addresses])
        with trio.fail_after(START_TIMEOUT):
            while self.runs and not history.exists():  # noqa: ASYNC110
                await trio.sleep(0.01)


class Command(Machine):
    """A ``paxoskv`` command that ends by itself."""

    async def run(self, *args: str) -> bool:
        """Run it. Return False if it was killed, or if too few acceptors have answered.

        Raises:
            RuntimeError: it failed otherwise; the message is what it said.
        """
        await self._open(["paxoskv", *args])
        code = await self.process.wait()
        if code not in {0, UNAVAILABLE, REFUSED, -signal.SIGKILL}:
            raise RuntimeError(f"paxoskv {args[0]} ended with {code}: {self.said.decode()}")
        return code == 0


@asynccontextmanager
async def ending(machines: Sequence[Machine]) -> AsyncIterator[None]:
    """At the end of the block, kill the processes that still run."""
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            for machine in machines:
                await machine.kill()
