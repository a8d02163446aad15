"""Three acceptors, each in a network namespace of its own, on a bridge with the test's host."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.support.waiting import eventually

from .tools import Security, run

COMMAND: Final = [sys.executable, "-m", "paxoskv"]
CLIENT: Final = "192.0.2.100"
IPS: Final = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
NAMES: Final = ["one.test", "two.test", "three.test"]
ALL: Final = "all.test"
PORT: Final = 3331


class Lan:
    """The hosts. Names are in their ``/etc/hosts``; their name server never answers.

    Attributes:
        addresses: those of the members, by name.
        processes: the acceptors, once they are started.
    """

    def __init__(self, folder: Path, security: Security, cleanup: ExitStack) -> None:
        self.addresses = [f"{name}:{PORT}" for name in NAMES]
        self.processes: list[subprocess.Popen[bytes]] = []
        self._folder = folder
        self._security = security
        self._cleanup = cleanup

    def on(self, member: int, *command: str) -> str:
        """Run a program on the host of a member."""
        return run("ip", "netns", "exec", f"member{member}", *command)

    def publish(self, ips: Sequence[str]) -> None:
        """Give the members' names these addresses, and ``ALL`` all of them; or remove the names."""
        lines = [f"{ip} {name} {ALL}\n" for ip, name in zip(ips, NAMES, strict=False)]
        (self._folder / "hosts").write_text("".join(lines))

    def firewall(self, *rules: str) -> None:
        """Add rules of nftables for the packets that arrive at each member."""
        for member in range(3):
            self.on(member, "nft", "; ".join(f"add rule ip test arriving {each}" for each in rules))

    def open_firewall(self) -> None:
        """Remove all rules."""
        for member in range(3):
            self.on(member, "nft", "flush chain ip test arriving")

    def connections(self) -> set[int]:
        """Return the local ports of the connections that the test's host has open."""
        rows = run("ss", "-Htn", "state", "established").splitlines()
        return {int(row.split()[2].rpartition(":")[2]) for row in rows}

    async def start(self) -> None:
        """Make a cluster, and wait until its acceptors listen."""
        self._spawn()
        await eventually(lambda: all("listening on" in self.log(n) for n in range(3)), 0.1)

    def _spawn(self) -> None:
        run(*COMMAND, "init", self._folder / "cluster", *self.addresses)
        for member, name in enumerate(NAMES):
            serve = ["serve", f"{self._folder}/cluster/{member + 1}", "--listen", f"0.0.0.0:{PORT}"]
            command = ["ip", "netns", "exec", f"member{member}", *COMMAND, *serve]
            options = self._security.options(name, ALL) or ["--insecure"]
            with (self._folder / f"{member}.log").open("w") as log:
                process = subprocess.Popen([*command, *options], stderr=log)
            self._cleanup.enter_context(process)
            self._cleanup.callback(process.kill)
            self.processes.append(process)

    def log(self, member: int) -> str:
        """Return what an acceptor has logged."""
        return (self._folder / f"{member}.log").read_text()


@contextmanager
def connected(folder: Path, security: Security) -> Iterator[Lan]:
    """Make the hosts, and remove them in the end."""
    with ExitStack() as cleanup:

        def mount(*words: str | Path) -> None:
            run("mount", *words)
            cleanup.callback(run, "umount", "--lazy", words[-1])

        def ip(words: str, undo: str = "") -> None:
            run("ip", *words.split())
            if undo:
                cleanup.callback(run, "ip", *undo.split())

        lan = Lan(folder, security, cleanup)
        lan.publish(IPS)
        (folder / "resolv.conf").write_text(f"nameserver {CLIENT}\n")
        mount("--bind", folder / "hosts", "/etc/hosts")
        mount("--bind", folder / "resolv.conf", "/etc/resolv.conf")
        mount("-t", "tmpfs", "none", "/run")  # where `ip` keeps the names of namespaces
        ip("link add lan up type bridge", undo="link delete lan")
        ip(f"address add {CLIENT}/24 dev lan")
        cleanup.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((CLIENT, 53))
        for member, address in enumerate(IPS):
            host = f"member{member}"
            ip(f"netns add {host}", undo=f"netns delete {host}")
            ip(f"link add {host} type veth peer name eth0 netns {host}", undo=f"link delete {host}")
            ip(f"link set {host} master lan up")
            ip(f"-n {host} link set lo up")
            ip(f"-n {host} link set eth0 up")
            ip(f"-n {host} address add {address}/24 dev eth0")
            chain = "chain arriving { type filter hook input priority 0; }"
            lan.on(member, "nft", f"add table ip test {{ {chain}; }}")
        yield lan
