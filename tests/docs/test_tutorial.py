"""The tutorial, from top to bottom in one shell, prints what it shows. Its programs survive the
member that it kills."""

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

BLOCK = r"(?ms)^```(\w+)\n(.*?)^```"
INIT = "paxoskv init paxoskv-dev 127.0.0.1:3331 127.0.0.1:3332 127.0.0.1:3333 > /dev/null 2>&1\n"
ALL_UP = "until paxoskv status --all > /dev/null 2>&1; do sleep 0.1; done\n"

# The reader's first terminal. `dev` runs a cluster from `init` on that cluster's ports.
DEV = f"""{INIT}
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


def on_free_ports(text: str) -> str:
    addresses = free_addresses(3)
    return re.sub(r"127\.0\.0\.1:333(\d)", lambda port: str(addresses[int(port[1]) - 1]), text)


@pytest.mark.slow
def test_the_tutorial(tmp_path: Path) -> None:
    dev, page = on_free_ports(f"{DEV}\0{PAGE.read_text('utf-8')}").split("\0")
    script = wanted = ""
    for language, block in re.findall(BLOCK, page):
        if language == "python":
            (tmp_path / block.split()[1]).write_text(block)
        elif language == "console":
            script += "".join(re.findall(r"(?m)^\$ (.*\n)", block))
            wanted += "".join(re.findall(r"(?m)^[^$].*\n", block))
        elif block == "paxoskv dev\n":
            script += dev
        elif block.startswith("paxoskv start"):
            script += f"kill $dev; wait $dev\n{block}"
            script += ALL_UP
        else:
            script += block
    shown = in_terminal(script, tmp_path)
    assert re.fullmatch(".*".join(map(re.escape, wanted.split("..."))), shown), shown


@pytest.mark.slow
@pytest.mark.parametrize("name", re.findall(r"(?m)^```python\n# (.*)", PAGE.read_text("utf-8")))
def test_a_program_works_during_the_kill_and_afterwards(tmp_path: Path, name: str) -> None:
    init, page = on_free_ports(f"{INIT}\0{PAGE.read_text('utf-8')}").split("\0")
    blocks = [block for _, block in re.findall(BLOCK, page)]
    (program,) = (block for block in blocks if block.startswith(f"# {name}"))
    (export,) = (block for block in blocks if block.startswith("export"))
    (start,) = (block for block in blocks if block.startswith("paxoskv start"))
    kill, *_ = re.findall(r"kill -9 \$\w+", page)
    (tmp_path / name).write_text(program)
    # The program is under way once it has printed a line, or has written to the counter.
    script = f"""{init}{export}{start}{ALL_UP}
        paxoskv put color white > /dev/null
        mkfifo signs; exec 3<> signs
        paxoskv watch visits >&3 2> /dev/null &
        python -u {name} >&3 & program=$!
        read -t 60 <&3; {kill}
        paxoskv put color black > /dev/null
        wait $program; echo "during: $?"
        python {name} > /dev/null; echo "afterwards: $?"
    """
    assert in_terminal(script, tmp_path) == "during: 0\nafterwards: 0\n"
