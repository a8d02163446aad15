"""The echo: three processes that write what arrives to disk, and send it back.

There is no consensus, no key, and no value that is read again. So it shows the machine's own cost
of a round trip to a majority, with one fsync for a ``put`` and none for a ``get``.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from bench.harness.load import Load, Operation
from bench.systems import Processes, processes_in_scratch, start_process

START_TIMEOUT = 30.0
"""Seconds until a member must listen."""


class EchoCluster(Processes):
    """Processes that echo."""

    def __init__(self, processes: list[trio.Process], addresses: list[str]) -> None:
        super().__init__(processes)
        self._addresses = addresses

    def client(self, load: Load) -> list[str]:
        """Return the command of the client over plain sockets."""
        addresses = ",".join(self._addresses)
        return [sys.executable, "-m", "bench.extra.peers.echo_load", f"--addresses={addresses}"]


class Echo:
    """The baseline without consensus."""

    name = "echo"
    operations: frozenset[Operation] = frozenset({"put", "get"})
    has_leader = False

    def missing(self) -> str:
        """Return "": nothing is missing."""
        return ""

    @asynccontextmanager
    async def start(self) -> AsyncIterator[EchoCluster]:
        """Start the processes, and wait until they listen."""
        async with processes_in_scratch() as (scratch, processes):
            addresses = []
            for number in range(3):
                directory = scratch / str(number)
                directory.mkdir()
                command = [sys.executable, "-m", "bench.extra.peers.echo_member", str(directory)]
                processes.append(await start_process(command, scratch / "log"))
                with trio.fail_after(START_TIMEOUT):
                    while not (directory / "port").exists():  # noqa: ASYNC110
                        await trio.sleep(0.02)
                addresses.append(f"127.0.0.1:{(directory / 'port').read_text()}")
            yield EchoCluster(processes, addresses)
