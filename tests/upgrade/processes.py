"""Members, commands and clients of two releases, which are called ``old`` and ``new``."""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Container
from contextlib import asynccontextmanager
from pathlib import Path
from subprocess import STDOUT
from typing import Self

import trio

from .client import COUNTER

ROUNDS = 20
"""How many rounds each client completes in each state of the cluster."""

TIMEOUT = 120.0
"""Seconds that each step may take."""


class Processes:
    """Runs the processes. Each writes its output to a file, and all are killed at the end."""

    def __init__(self, scratch: Path, old_python: str) -> None:
        self.running: dict[str, trio.Process] = {}
        self._scratch = scratch
        self._pythons = {"old": old_python, "new": sys.executable}
        self._variables = {**os.environ}

    @classmethod
    @asynccontextmanager
    async def open(cls, old_python: str) -> AsyncIterator[Self]:
        """Work in a temporary directory."""
        with tempfile.TemporaryDirectory() as scratch:
            self = cls(Path(scratch), old_python)
            try:
                yield self
            finally:
                with trio.CancelScope(shield=True):
                    for process in self.running.values():
                        process.kill()
                        await process.wait()

    def output(self, name: str) -> str:
        """Return what a process has printed since its last start."""
        return (self._scratch / f"{name}.log").read_text()

    async def start(self, name: str, release: str, *arguments: str | Path) -> None:
        """Start the Python of a release, isolated from the source in the working directory."""
        with (self._scratch / f"{name}.log").open("wb") as log:
            command = [self._pythons[release], "-I", *arguments]
            self.running[name] = await trio.lowlevel.open_process(
                command, stdout=log, stderr=STDOUT, env=self._variables
            )

    async def finish(self, name: str, send: signal.Signals | None = signal.SIGTERM) -> None:
        """End a process. Unless it is killed, it must succeed."""
        process = self.running[name]
        if send is not None:
            process.send_signal(send)
        with trio.fail_after(TIMEOUT):
            code = await process.wait()
        del self.running[name]
        assert code == 0 or send == signal.SIGKILL, f"{name} failed:\n{self.output(name)}"

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition. No process may end meanwhile."""
        with trio.fail_after(TIMEOUT):
            while not condition():
                for name, process in self.running.items():
                    assert process.poll() is None, f"{name} has ended:\n{self.output(name)}"
                await trio.sleep(0.05)

    async def command(
        self, release: str, *arguments: str | Path, codes: Container[int] = (0,)
    ) -> str:
        """Run ``paxoskv``, check its exit code, and return what it has printed."""
        command = [self._pythons[release], "-I", "-m", "paxoskv", *arguments]
        with trio.fail_after(TIMEOUT):
            done = await trio.run_process(
                command, capture_stdout=True, stderr=STDOUT, check=False, env=self._variables
            )
        assert done.returncode in codes, done
        return done.stdout.decode()

    async def start_clients(self, *addresses: str) -> None:
        """Start a client of each release."""
        for release in self._pythons:
            await self.start(
                release, release, Path(__file__).with_name("client.py"), release, *addresses
            )

    async def work(self, state: str) -> None:
        """Wait until both clients have completed further rounds."""
        goals = {name: self.output(name).count("\n") + ROUNDS for name in self._pythons}
        await self.until(lambda: all(self.output(n).count("\n") >= at for n, at in goals.items()))
        print(f"both clients work while {state}", flush=True)

    async def finish_clients(self) -> dict[str, object]:
        """Stop both clients, and return the values that were acknowledged; None: deleted."""
        expected: dict[str, object] = {}
        increments = 0
        for release in self._pythons:
            await self.finish(release)
            result = json.loads(self.output(release).splitlines()[-1])
            expected |= result["keys"]
            increments += result["increments"]
        expected[COUNTER] = increments
        return expected
