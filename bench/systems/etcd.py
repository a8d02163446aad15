"""etcd, with its default settings apart from a larger quota, and a data directory for each member.

Its usual client is in Go (``bench/peers/etcd_load``, built on the first run), and spreads its calls
over all live members. It retries a call after 0.3 s, because etcd never answers the requests that
were pending at a failed leader; such calls count as errors, and their latency includes the retries.
Where the cost of a Python client matters, aetcd is used instead, connected to the leader. Reads are
linearizable.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import click
import trio

from bench.harness.certificates import CA, CERT, KEY
from bench.harness.cluster import free_addresses
from bench.harness.health import MemberError
from bench.harness.load import SCANS, Client, Load
from bench.harness.regions import Regions
from bench.harness.relay import Link, relays

from . import Processes, processes_in_scratch, start_process

SOURCE = Path(__file__).parents[1] / "peers" / "etcd_load"
BUILT = Path(__file__).parents[1] / "results" / "etcd-load"
GOPATH = Path("/usr/share/gocode")
BUILDS_WITH = "golang-go golang-etcd-server-dev"

MOVED_IN_3_5 = {
    "go.etcd.io/etcd/clientv3": "go.etcd.io/etcd/client/v3",
    "go.etcd.io/etcd/pkg/transport": "go.etcd.io/etcd/client/pkg/transport",
}
"""The client's imports in Debian 12, and their paths in Debian 13."""

START_TIMEOUT = 60.0
"""Seconds until all members must know a leader."""

_POLL = 0.02  # seconds


class EtcdCluster(Processes):
    """Members of etcd.

    Attributes:
        urls: where they listen for clients.
        client_urls: where clients reach them. With a delay, these lead through relays.
        log: the file with the output of all members.
    """

    def __init__(
        self,
        processes: list[trio.Process],
        urls: list[str],
        client_urls: list[str],
        certificates: Path | None,
        log: Path,
    ) -> None:
        super().__init__(processes)
        self.log = log
        self.urls = urls
        self.client_urls = client_urls
        self._certificates = certificates
        self._leader = 0  # as leader() last found it
        self._ids: list[int] = []  # of the members, likewise

    def client(self, load: Load) -> list[str]:
        """Return the command of the client in Go, or of the one in Python."""
        members = [each for each, process in enumerate(self.processes) if process.poll() is None]
        if load.client in ("leader", "aetcd"):
            members = [self._leader]
        module = "aetcd_scans" if load.operation in SCANS else "aetcd_load"
        python = [sys.executable, "-m", f"bench.peers.{module}"]
        return [
            *(python if load.client == "aetcd" else [str(BUILT)]),
            f"--addresses={','.join(self.client_urls[each] for each in members)}",
            f"--certificates={self._certificates or ''}",
        ]

    async def leader(self) -> int:
        """Return the number of the leader, once all members know it."""
        with trio.fail_after(START_TIMEOUT):
            while True:
                statuses = await self._statuses()
                leaders = {each.get("leader") for each in statuses}  # none during an election
                if len(statuses) == len(self.urls) and len(leaders) == 1 and all(leaders):
                    break
                await trio.sleep(0.1)
        self._ids = [each["header"]["member_id"] for each in statuses]
        self._leader = self._ids.index(statuses[0]["leader"])
        return self._leader

    async def move_leader(self, member: int) -> None:
        """Make a member the leader."""
        while (leader := await self.leader()) != member:
            done = await self._control([self.urls[leader]], "move-leader", f"{self._ids[member]:x}")
            if done.returncode:
                raise MemberError(f"etcd has not moved its leader: {done.stderr.decode()}")

    async def check_leader(self) -> None:
        """Raise ``MemberError`` unless the leader is the one that :meth:`leader` last found."""
        done = await self._control([self.urls[self._leader]], "endpoint", "status", "-w=json")
        leaders = [each["Status"].get("leader") for each in json.loads(done.stdout or "[]") or []]
        if leaders != [self._ids[self._leader]]:
            raise MemberError("etcd has lost its leader, so the figures would be wrong")

    async def restart(self) -> None:
        """Stop all members, start them again, and wait until they have a leader."""
        for process in self.processes:
            process.terminate()
            await process.wait()
        for number, process in enumerate(self.processes):
            command = cast("list[str]", process.args)
            self.processes[number] = await start_process(command, self.log)
        await self.leader()

    async def replace_follower(self) -> float:
        """Replace a follower, and wait until it serves reads. Return the seconds until it voted."""
        leader = [self.urls[await self.leader()]]
        number = (self._leader + 1) % len(self.urls)
        old, id_ = self.processes[number], self._ids[number]
        command = cast("list[str]", old.args)
        options = dict(each.split("=", 1) for each in command if "=" in each)
        old.kill()
        await old.wait()
        shutil.rmtree(options["--data-dir"])
        began = trio.current_time()
        peer = f"--peer-urls={options['--initial-advertise-peer-urls']}"
        for words in ("remove", f"{id_:x}"), ("add", options["--name"], peer):
            done = await self._control(leader, "member", *words)
            if done.returncode:
                raise RuntimeError(done.stderr.decode())
        [metrics] = free_addresses(1)  # unlike the port for clients, this answers from the start
        joining = "--initial-cluster-state=existing", f"--listen-metrics-urls=http://{metrics}"
        new = self.processes[number] = await start_process([*command, *joining], self.log)

        async def pause() -> None:
            if new.poll() is not None:
                raise RuntimeError(f"the new member has ended: {self.log.read_text()[-500:]}")
            await trio.sleep(_POLL)

        status = await self._control(leader, "endpoint", "status", "-w=json")
        joined_at = json.loads(status.stdout)[0]["Status"]["raftIndex"]
        while await _applied_index(metrics) < joined_at:
            await pause()
        votes = trio.current_time() - began
        read = "get", "any", "--command-timeout=0.2s"
        while (await self._control([self.urls[number]], *read)).returncode:
            await pause()
        return votes

    async def _statuses(self) -> list[dict[str, Any]]:
        """Return the statuses of the members that answer, in order."""
        # A call that meets a member before it listens would try it again after 1 s.
        words = "endpoint", "status", "--write-out=json", "--command-timeout=0.5s"
        done = await self._control(self.urls, *words)
        return [each["Status"] for each in json.loads(done.stdout or "[]")]

    async def _control(self, urls: list[str], *words: str) -> subprocess.CompletedProcess[bytes]:
        """Run ``etcdctl`` against some members."""
        return await trio.run_process(
            [
                "etcdctl",
                f"--endpoints={','.join(urls)}",
                *_tls_options(self._certificates, "--cacert", "--cert", "--key"),
                *words,
            ],
            env={**os.environ, "ETCDCTL_API": "3"},
            check=False,
            capture_stdout=True,
            capture_stderr=True,
        )


class Etcd:
    """etcd, from the packages of Debian."""

    name = "etcd"
    clients: tuple[Client, ...] = "", "go", "leader", "aetcd"
    has_leader = True

    def missing(self) -> str:
        """Return one line that says what to install, or "". This builds the client if it can."""
        if missing := servers_missing():
            return missing
        if _is_built():
            return ""
        if not shutil.which("go") or not (GOPATH / "src/go.etcd.io/etcd").exists():
            return f"etcd is skipped, its client needs: apt-get install {BUILDS_WITH}"
        click.echo("building the client of etcd, which may take a minute", err=True)
        done = _build()
        if done.returncode:
            return f"etcd is skipped, its client does not build: {done.stderr.strip()[-300:]}"
        return ""

    @asynccontextmanager
    async def start(
        self,
        members: int = 3,
        delay: float = 0.0,
        certificates: Path | None = None,
        regions: Regions | None = None,
        snapshot_count: int | None = None,
    ) -> AsyncIterator[EtcdCluster]:
        """Start the members, and wait until they have a leader.

        Args:
            members: how many.
            delay: the one-way delay on every link, in seconds: to clients, and between members.
            certificates: the directory with the files for mutual TLS on every link; None: no TLS.
            regions: if not None, it gives each link its delay.
            snapshot_count: log entries between snapshots, unless ``ETCD_SNAPSHOT_COUNT`` is set.
        """
        listening = free_addresses(2 * members)
        advertised = free_addresses(2 * members) if delay or regions else listening
        routes = dict(zip(advertised, listening, strict=True))
        scheme = "https" if certificates else "http"
        options = [
            option
            for side in ("--", "--peer-")
            for option in _tls_options(
                certificates, f"{side}trusted-ca-file", f"{side}cert-file", f"{side}key-file"
            )
        ]
        if certificates:
            options += "--client-cert-auth", "--peer-client-cert-auth"
        if snapshot_count and "ETCD_SNAPSHOT_COUNT" not in os.environ:  # etcd refuses both
            options.append(f"--snapshot-count={snapshot_count}")
        own, public = ([f"{scheme}://{each}" for each in side] for side in (listening, advertised))
        cluster = ",".join(f"m{number}={url}" for number, url in enumerate(public[members:]))
        async with (
            relays(routes if delay else {}, lambda _: Link(delay)),
            processes_in_scratch() as (scratch, processes),
        ):
            log = scratch / "log"
            for number in range(members):
                command = [
                    "etcd",
                    f"--name=m{number}",
                    f"--data-dir={scratch / str(number)}",
                    f"--listen-client-urls={own[number]}",
                    f"--advertise-client-urls={public[number]}",
                    f"--listen-peer-urls={own[members + number]}",
                    f"--initial-advertise-peer-urls={public[members + number]}",
                    f"--initial-cluster={cluster}",
                    f"--initial-cluster-token={scratch.name}",
                    "--quota-backend-bytes=8000000000",
                    "--log-level=error",
                    *options,
                ]
                processes.append(await start_process(command, log))
            running = EtcdCluster(processes, own[:members], public[:members], certificates, log)
            async with regions.relays(routes, processes) if regions else nullcontext():
                await running.leader()
                yield running


async def _applied_index(metrics: tuple[str, int]) -> float:
    """Return up to which index a member has applied the log; 0 if it does not listen yet."""
    try:
        async with await trio.open_tcp_stream(*metrics) as stream:
            await stream.send_all(b"GET /metrics HTTP/1.0\r\n\r\n")
            page = b"".join([part async for part in stream])
    except OSError:
        return 0
    [index] = re.findall(rb"\netcd_server_proposals_applied_total (\S+)", page)
    return float(index)


def _tls_options(directory: Path | None, ca: str, cert: str, key: str) -> list[str]:
    """Return the three options, each with its file; none without a directory."""
    files = {ca: CA, cert: CERT, key: KEY}
    return [f"{option}={directory / name}" for option, name in files.items()] if directory else []


def servers_missing() -> str:
    """Return how to install etcd and etcdctl; "" if they are installed."""
    is_installed = shutil.which("etcd") and shutil.which("etcdctl")
    return "" if is_installed else "etcd is skipped: apt-get install etcd-server etcd-client"


def aetcd_missing() -> str:
    """Return how to install etcd's Python client; "" if it is installed."""
    return "" if find_spec("aetcd") else "etcd's Python client is skipped: pip install aetcd"


def _build() -> subprocess.CompletedProcess[str]:
    """Build the client from a copy, whose imports name the packages that are installed."""
    BUILT.parent.mkdir(exist_ok=True)
    with TemporaryDirectory() as copy:
        for source in SOURCE.glob("*.go"):
            text = source.read_text()
            for old, new in MOVED_IN_3_5.items():
                text = text.replace(old, new) if (GOPATH / "src" / new).exists() else text
            Path(copy, source.name).write_text(text)
        return subprocess.run(
            ["go", "build", "-o", str(BUILT), "."],  # noqa: S607 - the go on PATH
            cwd=copy,
            env={**os.environ, "GO111MODULE": "off", "GOPATH": str(GOPATH), "GOFLAGS": ""},
            capture_output=True,
            text=True,
            check=False,
        )


def _is_built() -> bool:
    changed = max(source.stat().st_mtime for source in SOURCE.glob("*.go"))
    return BUILT.exists() and BUILT.stat().st_mtime > changed
