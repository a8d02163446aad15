"""Runs the duel as a process, as a user would on each machine."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from tests.support.waiting import eventually

from .duels import ROOT


class Run:
    """One ``python -m bench duel``. All its processes have the variable ``mark``."""

    def __init__(self, process: trio.Process, files: Path) -> None:
        self.process, self._files = process, files
        self.mark = f"DUEL_TEST={files}"

    @property
    def out(self) -> str:
        return self._files.with_suffix(".out").read_text()

    @property
    def said(self) -> str:
        return self._files.with_suffix(".err").read_text()

    async def says(self, text: str) -> None:
        await eventually(lambda: text in self.said or self.process.poll() is not None, 0.02)
        assert text in self.said

    async def ends(self, code: int = 0) -> str:
        """Return the last line on standard error, once it has ended with that code."""
        assert await self.process.wait() == code, self.said
        assert "Traceback" not in self.said
        return self.said.splitlines()[-1]


class Machines:
    """Starts duels, which write their output into a folder."""

    def __init__(self, folder: Path) -> None:
        self.runs: list[Run] = []
        self._folder = folder

    async def start(self, options: str, *more: str, on: Sequence[str] = ()) -> Run:
        """Start a duel. ``on`` is a command that runs it on another host."""
        files = self._folder / f"duel-{len(self.runs)}"
        command = [*on, sys.executable, "-m", "bench", "duel", *options.split(), *more]
        environment = os.environ | {"DUEL_TEST": str(files), "PYTHONPATH": str(ROOT)}
        environment["TMPDIR"] = str(self._folder)
        with files.with_suffix(".out").open("w") as out, files.with_suffix(".err").open("w") as err:
            process = await trio.lowlevel.open_process(
                command, stdout=out, stderr=err, env=environment, cwd=self._folder, process_group=0
            )
        self.runs.append(Run(process, files))
        return self.runs[-1]


@asynccontextmanager
async def machines(folder: Path) -> AsyncIterator[Machines]:
    """Yield machines. In the end, kill their duels, and the members that those have started."""
    made = Machines(folder)
    try:
        yield made
    finally:
        for each in made.runs:
            try:
                os.killpg(each.process.pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
            with trio.CancelScope(shield=True):
                await each.process.wait()
