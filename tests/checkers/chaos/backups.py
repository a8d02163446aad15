"""Backups that are made during the faults, and what they must contain."""

from __future__ import annotations

import time
import tomllib
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import trio

from paxoskv.member.backup.file import reading
from paxoskv.values import to_entry
from tests.checkers.linearizability.history import Operation, token_of
from tests.checkers.linearizability.versions import SHOWN
from tests.member.backup.files import Contents, read

from .bank import check_backup
from .checks import MAX_EXAMPLES
from .cluster import Cluster
from .machines import PATIENCE, Command

PAUSE = 2.0
"""Seconds between two backups on an idle machine."""


class Backups:
    """Runs ``paxoskv backup`` again and again, every other time to standard output.

    Attributes:
        command: its process.
        made: the complete files, each with the time before its command began.
    """

    def __init__(self, scratch: Path, cluster: Cluster) -> None:
        self.command = Command(scratch / "backup.log", cluster.nursery)
        self.made: dict[Path, float] = {}
        self._scratch = scratch
        self._cluster = cluster
        settings = cluster.acceptors[0].directory / "acceptor.toml"  # its disk may get lost later
        self._id = tomllib.loads(settings.read_text())["cluster"]
        self._healed = trio.Event()
        self._has_failed = False

    @asynccontextmanager
    async def running(self, enabled: bool) -> AsyncIterator[None]:
        """Make backups during the block, and after it until one has succeeded, if none has."""
        async with trio.open_nursery() as nursery:
            if enabled:
                nursery.start_soon(self._run)
            yield
            self._healed.set()
            patience = PATIENCE * self._cluster.slowness  # each pass contends with the clients
            nursery.cancel_scope.deadline = trio.current_time() + patience
        self._has_failed = enabled and not self.made

    async def _run(self) -> None:
        cluster = self._cluster
        for number in count():
            file, began = self._scratch / f"{number}.backup", time.monotonic()
            is_made = await self._back_up(file, is_redirected=number % 2 == 0)
            # A new client rightly takes the other cluster if that answers at most addresses.
            if is_made and _cluster_of(file) == self._id:
                self.made[file] = began
            with trio.move_on_after(PAUSE * cluster.slowness):
                await self._healed.wait()
            if self._healed.is_set() and self.made:
                return

    async def _back_up(self, file: Path, *, is_redirected: bool) -> bool:
        options = self._cluster.client_options("reader")
        if not is_redirected:
            return await self.command.run("backup", str(file), *options)
        with file.open("wb") as output:
            return await self.command.run("backup", "-", *options, stdout=output.fileno())

    def check(self, history: list[Operation]) -> list[str]:
        """Return what is wrong with the files."""
        if self._has_failed:
            return ["no backup succeeds, although all is healed"]
        problems = []
        for file, began in self.made.items():
            backup = read(file.read_bytes())
            found = [*check_backup(backup), *missing(backup, began, history)]
            problems += [f"{file.name} {problem}" for problem in found[:MAX_EXAMPLES]]
        return problems


def _cluster_of(file: Path) -> str:
    with reading(file) as reader:
        return reader.header.cluster.hex()


def missing(backup: Contents, began: float, history: list[Operation]) -> Iterator[str]:
    """Yield what clients were told before a backup began, unless it has that or something later.

    Also yield the versions for which it has another value than clients were told, at any time.
    """
    for operation in history:
        for returned in operation.entries if operation.outcome in SHOWN else ():
            ver, value = backup.latest.get(returned.key, (-1, None))
            if ver < returned.ver and operation.ended < began:
                yield f"has version {ver} of {returned.key!r}, and began after {operation}"
            elif ver == returned.ver and token_of(to_entry(returned.key, ver, value)) != token_of(
                returned
            ):
                yield f"has another value for version {ver} of {returned.key!r} than {operation}"
