"""The tutorial, from top to bottom in one shell, prints what it shows."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from bench.harness.cluster import free_addresses

PAGE = Path(__file__).parents[2] / "docs/tutorial.md"

# The reader's first terminal. `dev` runs a cluster from `init` on that cluster's ports.
DEV = """
paxoskv init paxoskv-dev 127.0.0.1:3331 127.0.0.1:3332 127.0.0.1:3333 > /dev/null 2>&1
paxoskv dev > dev.log 2>&1 & dev=$!
until grep -qs ^export dev.log; do kill -0 $dev || exit; sleep 0.05; done
"""


def in_terminal(script: str, folder: Path) -> str:
    """Run a script, and return the text that a terminal shows, without the shell's own notices."""
    ours, theirs = pty.openpty()
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    script = f"trap 'kill $(jobs -p) 2> /dev/null; wait' EXIT\n{script}"
    shown = b""
    with subprocess.Popen(
        ["bash", "-c", script],
        cwd=folder,
        stdout=theirs,
        stderr=theirs,
        env=os.environ | {"PATH": path},
    ):
        os.close(theirs)
        with suppress(OSError):  # how Linux says that the last writer has gone
            while data := os.read(ours, 4096):
                shown += data
    os.close(ours)
    return re.sub(r"(?m)\x1b\[\d+m|\r|^bash: .* Killed .*\n", "", shown.decode())


@pytest.mark.slow
def test_the_tutorial(tmp_path: Path) -> None:
    addresses = free_addresses(3)

    def here(text: str) -> str:
        return re.sub(r"127\.0\.0\.1:333(\d)", lambda port: str(addresses[int(port[1]) - 1]), text)

    script = wanted = ""
    for language, block in re.findall(r"(?ms)^```(\w+)\n(.*?)^```", here(PAGE.read_text("utf-8"))):
        if language == "python":
            (tmp_path / block.split()[1]).write_text(block)
        elif language == "console":
            script += "".join(re.findall(r"(?m)^\$ (.*\n)", block))
            wanted += "".join(re.findall(r"(?m)^[^$].*\n", block))
        elif block == "paxoskv dev\n":
            script += here(DEV)
        elif "serve" in block:
            script += f"kill $dev; wait $dev\n{block}"
            script += "until paxoskv status --all > /dev/null 2>&1; do sleep 0.1; done\n"
        else:
            script += block
    shown = in_terminal(script, tmp_path)
    assert re.fullmatch(".*".join(map(re.escape, wanted.split("..."))), shown), shown
