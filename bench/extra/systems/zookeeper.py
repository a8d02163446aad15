"""ZooKeeper, which is measured only for its lock.

The members come from Debian's package, and have the settings of its sample configuration. The
client is kazoo, connected to any one member.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.util import find_spec

import trio

from bench.harness.cluster import Address, free_addresses
from bench.harness.load import Load, Operation
from bench.report.machine import ZOOKEEPER_JAR
from bench.systems import Processes, processes_in_scratch, start_process

MAIN = "org.apache.zookeeper.server.quorum.QuorumPeerMain"

SETTINGS = ("tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false")
"""Those of ZooKeeper's sample, without the web server."""

START_TIMEOUT = 90.0
"""Seconds until all members must serve."""


class ZooKeeperCluster(Processes):
    """Members of ZooKeeper."""

    def __init__(self, processes: list[trio.Process], addresses: list[Address]) -> None:
        super().__init__(processes)
        self._addresses = addresses

    def client(self, load: Load) -> list[str]:
        """Return the command of the client with kazoo."""
        addresses = ",".join(map(str, self._addresses))
        return [sys.executable, "-m", "bench.extra.peers.kazoo_load", f"--addresses={addresses}"]


class ZooKeeper:
    """ZooKeeper, from the packages of Debian."""

    name = "ZooKeeper"
    operations: frozenset[Operation] = frozenset({"lock"})
    has_leader = True

    def missing(self) -> str:
        """Return how to get it, if it is not there."""
        if not (shutil.which("java") and ZOOKEEPER_JAR.exists()):
            return "ZooKeeper is skipped: apt-get install zookeeper"
        return "" if find_spec("kazoo") else "ZooKeeper is skipped: pip install kazoo"

    @asynccontextmanager
    async def start(self) -> AsyncIterator[ZooKeeperCluster]:
        """Start the members, and wait until all of them serve."""
        free = free_addresses(9)
        clients, peers, elections = free[:3], free[3:6], free[6:]
        members = [
            f"server.{number}={peers[number]}:{elections[number].port};{clients[number]}"
            for number in range(3)
        ]
        async with processes_in_scratch() as (scratch, processes):
            for number in range(3):
                directory = scratch / str(number)
                directory.mkdir()
                (directory / "myid").write_text(str(number))
                settings = directory / "zoo.cfg"
                settings.write_text("\n".join([*SETTINGS, f"dataDir={directory}", *members]))
                command = ["java", "-cp", str(ZOOKEEPER_JAR), MAIN, str(settings)]
                processes.append(await start_process(command, scratch / "log"))
            with trio.fail_after(START_TIMEOUT):
                for address in clients:
                    while not await _serves(address):  # noqa: ASYNC110
                        await trio.sleep(0.2)
            yield ZooKeeperCluster(processes, clients)


async def _serves(address: Address) -> bool:
    """Return whether a member leads or follows."""
    try:
        with trio.fail_after(1):  # a member that starts may leave the connection open
            async with await trio.open_tcp_stream(*address) as stream:
                await stream.send_all(b"srvr")
                return b"Mode: " in b"".join([data async for data in stream])
    except (OSError, trio.BrokenResourceError, trio.TooSlowError):
        return False
