"""Machines on which `paxoskv start` runs as a process."""

from __future__ import annotations

import os
import shutil
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.harness.cluster import PAXOSKV, free_addresses
from tests.support.waiting import until
from tests.tools.cli.shell import Done, command

DEADLINE = 90.0

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Node:
    """A volume, and the process on it, which gets all its settings from the environment."""

    def __init__(self, volume: Path, environment: dict[str, str]) -> None:
        self.volume = volume
        self.program = [*PAXOSKV]
        self.address, self._metrics = map(str, free_addresses(2))
        self.process: subprocess.Popen[bytes] | None = None
        self._environment = environment
        self._log = volume.with_suffix(".log")

    def start(self, *options: str, **variables: str) -> None:
        own = {"PAXOSKV_ADDRESS": self.address, "PAXOSKV_METRICS": self._metrics}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [*self.program, "start", self.volume, *options],
                env=os.environ | self._environment | own | variables,
                stderr=log,
            )

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def wipe(self) -> None:
        self.kill()
        shutil.rmtree(self.volume)
        (self.volume / "lost+found").mkdir(parents=True)

    @property
    def log(self) -> str:
        return self._log.read_text()

    def page(self, path: str) -> str:
        """Return a page of --metrics, whatever its status; "" if there is no answer."""
        try:
            with _DIRECT.open(f"http://{self._metrics}{path}", timeout=DEADLINE) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()
        except OSError:
            assert self.process is not None
            assert self.process.poll() is None, self.log
            return ""

    def is_ready(self) -> bool:
        return self.page("/readyz") == "ready\n"


class Site:
    """Listed nodes with TLS. More can be made, which `--cluster` does not list."""

    def __init__(self, base: Path, count: int = 3) -> None:
        self._base = base
        assert command("cert", str(base / "tls"), "127.0.0.1").code == 0
        self.environment = {
            "PAXOSKV_CA": str(base / "tls/ca.pem"),
            "PAXOSKV_CERT": str(base / "tls/127.0.0.1.pem"),
            "PAXOSKV_KEY": str(base / "tls/127.0.0.1.key"),
        }
        self.nodes: list[Node] = []
        listed = [self.add_node().address for _ in range(count)]
        self.environment["PAXOSKV_CLUSTER"] = ",".join(listed)

    def close(self) -> None:
        """Kill the processes, and print their logs for the report of a test that fails."""
        for node in self.nodes:
            node.kill()
            print(node.address, node.log if node.process else "")

    def add_node(self) -> Node:
        self.nodes.append(Node(self._base / f"kv-{len(self.nodes)}", self.environment))
        return self.nodes[-1]

    def start(self, *nodes: Node) -> None:
        for node in nodes:
            node.start()
        until(lambda: all(node.page("/livez") for node in nodes), 0.1)

    def run(self, *words: str, timeout: float = DEADLINE) -> Done:
        return command(*words, "--timeout", str(timeout), **self.environment)

    def members(self) -> dict[str, str]:
        return {each["address"]: each["acceptor"] for each in self.run("members").json}


@contextmanager
def founded(base: Path, count: int = 3) -> Iterator[Site]:
    """Yield ready members, in which the key ``k`` is 1."""
    site = Site(base, count)
    try:
        site.start(*site.nodes)
        assert site.run("bootstrap").code == site.run("put", "k", "1").code == 0
        until(lambda: all(node.is_ready() for node in site.nodes))
        yield site
    finally:
        for node in site.nodes:
            node.kill()
            print(node.address, node.log if node.process else "")
