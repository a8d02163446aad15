"""Runs the shell examples of the manual."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]

# Acceptors run in the background, and the script goes on when they listen.
BEGIN = f"""
set -e
exec 2>&1
trap 'kill $(jobs -p) 2> /dev/null || :; wait' EXIT
paxoskv() {{
    if [ "$1" = dev ]; then
        {sys.executable} -m paxoskv "$@" --port 0 > dev.log &
        until grep -qs ^export dev.log; do kill -0 $!; sleep 0.05; done
        . ./dev.log
        return
    fi
    if [ "$1" = start ]; then  # the page puts it into the background
        exec {sys.executable} -m paxoskv "$@"
    fi
    {sys.executable} -m paxoskv "$@"
}}
"""


def blocks(file: str, language: str) -> list[str]:
    """Return the blocks of code in a document that use the command or what it needs."""
    text = (ROOT / file).read_text(encoding="utf-8")
    found = re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    return [each for each in found if re.search("^(. )?(paxoskv|curl) ", each, re.MULTILINE)]


def run(script: str, folder: Path) -> str:
    """Run a script in a folder, and return what it prints."""
    done = subprocess.run(
        ["bash", "-c", BEGIN + script],
        cwd=folder,
        stdout=subprocess.PIPE,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout
