"""PySyncObj: a replicated dict in Python, on members with a journal each.

It never syncs that journal, so its puts do not survive a power cut. Batching is off, or a put would
take 0.2 s. The client is a non-voting node whose commands go to the leader. A get goes through the
log, because a local read may be stale.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.util import find_spec
from pathlib import Path

import trio

from bench.harness.cluster import free_addresses
from bench.harness.load import Load, Operation
from bench.systems import Processes, processes_in_scratch, start_process

START_TIMEOUT = 60.0
"""Seconds until all members must know a leader."""


class PySyncObjCluster(Processes):
    """Members of PySyncObj."""

    def __init__(
        self, processes: list[trio.Process], addresses: list[str], directories: list[Path]
    ) -> None:
        super().__init__(processes)
        self._addresses = addresses
        self._directories = directories

    def client(self, load: Load) -> list[str]:
        """Return the command of a non-voting node, whose commands go to the leader."""
        addresses = ",".join(self._addresses)
        return [
            sys.executable,
            "-m",
            "bench.extra.peers.pysyncobj_load",
            f"--addresses={addresses}",
        ]

    async def leader(self) -> int:
        """Return the number of the leader, as the first member knows it."""
        leader = await trio.Path(self._directories[0] / "leader").read_text()
        return self._addresses.index(leader)


class PySyncObj:
    """PySyncObj, from PyPI."""

    name = "PySyncObj"
    operations: frozenset[Operation] = frozenset({"put", "get", "duel"})
    has_leader = True

    def missing(self) -> str:
        """Return how to get it, if it is not there."""
        return "" if find_spec("pysyncobj") else "PySyncObj is skipped: pip install pysyncobj"

    @asynccontextmanager
    async def start(self) -> AsyncIterator[PySyncObjCluster]:
        """Start the members, and wait until all know a leader."""
        addresses = [str(address) for address in free_addresses(3)]
        async with processes_in_scratch() as (scratch, processes):
            directories = [scratch / str(number) for number in range(3)]
            for number, directory in enumerate(directories):
                directory.mkdir()
                partners = addresses[:number] + addresses[number + 1 :]
                command = [sys.executable, "-m", "bench.extra.peers.pysyncobj_member"]
                command += [str(directory), addresses[number], *partners]
                processes.append(await start_process(command, scratch / "log"))
            with trio.fail_after(START_TIMEOUT):
                while not all((directory / "leader").exists() for directory in directories):  # noqa: ASYNC110
                    await trio.sleep(0.05)
            yield PySyncObjCluster(processes, addresses, directories)
