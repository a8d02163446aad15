"""etcd: members with data directories of their own, and a client in Go that is built here."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import click
import trio

from ..cluster import free_addresses
from ..load import Load, Operation
from . import Processes, processes_in_scratch, start_process

SOURCE = Path(__file__).parents[1] / "peers" / "etcd_load"
BUILT = Path(__file__).parents[1] / "results" / "etcd-load"
GOPATH = Path("/usr/share/gocode")
BUILDS_WITH = "golang-go golang-etcd-server-dev"

START_TIMEOUT = 60.0
"""Seconds until all members must know a leader."""


class EtcdCluster(Processes):
    """Members of etcd."""

    def __init__(self, processes: list[trio.Process], urls: list[str]) -> None:
        super().__init__(processes)
        self._urls = urls

    def client(self, load: Load) -> list[str]:
        """Return the command of the client in Go."""
        return [str(BUILT), f"--addresses={','.join(self._urls)}"]

    async def leader(self) -> int:
        """Return the number of the leader, once all members know it."""
        with trio.fail_after(START_TIMEOUT):
            while True:
                statuses = await self._statuses()
                if len(statuses) == len(self._urls) and all(each["leader"] for each in statuses):
                    break
                await trio.sleep(0.1)
        ids = [each["header"]["member_id"] for each in statuses]
        return ids.index(statuses[0]["leader"])

    async def _statuses(self) -> list[dict[str, Any]]:
        """Return the statuses of the members that answer, in order."""
        done = await trio.run_process(
            [
                "etcdctl",
                f"--endpoints={','.join(self._urls)}",
                # A call that meets a member before it listens would try it again after 1 s.
                *("endpoint", "status", "--write-out=json", "--command-timeout=0.5s"),
            ],
            env={**os.environ, "ETCDCTL_API": "3"},
            check=False,
            capture_stdout=True,
            capture_stderr=True,
        )
        return [each["Status"] for each in json.loads(done.stdout or "[]")]


class Etcd:
    """etcd, from the packages of Debian."""

    name = "etcd"
    operations: frozenset[Operation] = frozenset({"put", "get", "duel", "lock"})
    led = True

    def missing(self) -> str:
        """Return what is missing. This builds the client if it can."""
        if not (shutil.which("etcd") and shutil.which("etcdctl")):
            return "etcd is skipped: apt-get install etcd-server etcd-client"
        if _is_built():
            return ""
        if not shutil.which("go") or not (GOPATH / "src/go.etcd.io/etcd/clientv3").exists():
            return f"etcd is skipped, its client needs: apt-get install {BUILDS_WITH}"
        click.echo("building the client of etcd, which may take a minute", err=True)
        BUILT.parent.mkdir(exist_ok=True)
        done = subprocess.run(
            ["go", "build", "-o", str(BUILT), "."],  # noqa: S607 - the go on PATH
            cwd=SOURCE,
            env={**os.environ, "GO111MODULE": "off", "GOPATH": str(GOPATH), "GOFLAGS": ""},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            return f"etcd is skipped, its client does not build: {done.stderr.strip()[-300:]}"
        return ""

    @asynccontextmanager
    async def start(self) -> AsyncIterator[EtcdCluster]:
        """Start the members, and wait until they have a leader."""
        urls = [f"http://{address}" for address in free_addresses(6)]
        clients, peers = urls[:3], urls[3:]
        cluster = ",".join(f"m{number}={url}" for number, url in enumerate(peers))
        async with processes_in_scratch() as (scratch, processes):
            for number in range(3):
                command = [
                    "etcd",
                    f"--name=m{number}",
                    f"--data-dir={scratch / str(number)}",
                    f"--listen-client-urls={clients[number]}",
                    f"--advertise-client-urls={clients[number]}",
                    f"--listen-peer-urls={peers[number]}",
                    f"--initial-advertise-peer-urls={peers[number]}",
                    f"--initial-cluster={cluster}",
                    f"--initial-cluster-token={scratch.name}",
                    "--quota-backend-bytes=8000000000",
                    "--log-level=error",
                ]
                processes.append(await start_process(command, scratch / "log"))
            running = EtcdCluster(processes, clients)
            await running.leader()
            yield running


def _is_built() -> bool:
    source = SOURCE / "main.go"
    return BUILT.exists() and BUILT.stat().st_mtime > source.stat().st_mtime
