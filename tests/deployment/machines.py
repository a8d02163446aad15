"""Machines that follow a procedure of the manual, in network, mount and PID namespaces.

The machines share a network that has no link to the outside. Each has its own working directory,
``/var/lib`` and ``/var/backups``, and none inherits a variable from the test.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.hosts.__main__ import UNSHARE
from tests.tools.cli.documents import ROOT

MEMBERS = "kv-0", "kv-1", "kv-2"
YOURS = "yours"

_HOSTS = {f"kv-{n}": f"192.0.2.{n + 1}" for n in range(4)}
_INSTALLED = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "PYTHONPATH": str(ROOT)}
_MOUNT = "mount --bind var/lib /var/lib; mount --bind var/backups /var/backups"


class Machines:
    """The operator's machine, ``YOURS``, and ``kv-0`` to ``kv-3``, each a folder of that name."""

    def __init__(self, folder: Path, holder: int, cleanup: ExitStack) -> None:
        self._folder, self._cleanup = folder, cleanup
        spaces = f"/proc/{holder}/ns"
        self._enter = ["nsenter", f"--target={holder}", "--net", "--mount"]
        self._enter += [f"--pid={spaces}/pid_for_children", "unshare", "--mount"]

    def _shell(self, machine: str, script: str) -> list[str]:
        home = self._folder / machine
        for name in "var/lib", "var/backups":
            (home / name).mkdir(parents=True, exist_ok=True)
        return [*self._enter, f"--wd={home}", "bash", "-ec", f"exec 2>&1; {_MOUNT}\n{script}"]

    def run(self, machine: str, script: str) -> str:
        """Run commands that must succeed, and return what they print."""
        shell = self._shell(machine, script)
        done = subprocess.run(shell, env=_INSTALLED, stdout=subprocess.PIPE, text=True, check=False)
        assert done.returncode == 0, done.stdout
        return done.stdout

    def start(self, machine: str, script: str) -> str:
        """Run commands of which the last is a member. Return its log once it listens."""
        log = self._folder / f"{machine}.log"
        with log.open("w") as output:
            process = subprocess.Popen(self._shell(machine, script), env=_INSTALLED, stdout=output)
        self._cleanup.enter_context(process)
        while "listening on" not in log.read_text():
            assert process.poll() is None, log.read_text()
            time.sleep(0.05)
        return log.read_text()

    def follow(self, procedure: str) -> None:
        """Run each part of a procedure where its comment says, with the files that it names."""
        everywhere, shared = "", re.findall(r"tls/\S+\.pem", "".join(re.findall("#.*", procedure)))
        assert procedure.startswith("# On ")
        for place, script in re.findall(r"# On ([\w -]+).*\n([^#]*)", procedure):
            if place == "every machine":
                everywhere += script
            elif place == "your machine":
                self.run(YOURS, everywhere + script)
            else:
                for name in MEMBERS if place == "each member" else [place]:
                    (self._folder / name / "tls").mkdir(parents=True, exist_ok=True)
                    for file in *shared, f"tls/{name}.pem", f"tls/{name}.key":
                        shutil.copy(self._folder / YOURS / file, self._folder / name / file)
                    self.start(name, everywhere + script.replace("kv-0", name))


@contextmanager
def powered(folder: Path) -> Iterator[Machines]:
    """Make the namespaces. In the end, all their processes are killed, and the files remain."""
    (folder / "hosts").write_text("".join(f"{ip} {name}\n" for name, ip in _HOSTS.items()))
    script = ["mount --bind hosts /etc/hosts", "ip link set lo up"]
    script += [f"ip address add {ip} dev lo" for ip in _HOSTS.values()]
    script += ["echo ready", "cat"]  # the namespaces last until standard input is closed
    hold, pipe = [*UNSHARE, "sh", "-ec", "\n".join(script)], subprocess.PIPE
    with (
        ExitStack() as cleanup,
        subprocess.Popen(hold, cwd=folder, stdin=pipe, stdout=pipe) as holder,
    ):
        assert holder.stdout.readline() == b"ready\n"
        yield Machines(folder, holder.pid, cleanup)
