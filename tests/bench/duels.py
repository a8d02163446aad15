"""Runs the duel, and reads its table and its picture."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree as ET

from click.testing import CliRunner
from click.testing import Result as Done

from bench import __main__ as cli

ROOT = Path(__file__).parents[2]


SVG = "{http://www.w3.org/2000/svg}"


def duel(arguments: str, *more: str | Path) -> Done:
    return CliRunner().invoke(cli.main, ["duel", *arguments.split(), *map(str, more)])


def texts(svg: str) -> list[str]:
    return [each.text for each in ET.fromstring(svg).iter(f"{SVG}text")]


def rows(options: str, *more: str | Path) -> list[dict]:
    done = duel(f"--simulate --json --round-trips 20 {options}", *more)
    assert done.exit_code == 0, done.output
    return [json.loads(line) for line in done.stdout.splitlines()]


def cells(options: str) -> list[dict[str, str]]:
    done = duel(f"--simulate --round-trips 20 {options}")
    assert done.exit_code == 0, done.output
    *lines, _, note = done.stdout.splitlines()
    assert "CPU and disk cost nothing" in note
    head, _, *body = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return [dict(zip(head, each, strict=True)) for each in body]


def processes_with(variable: str) -> list[str]:
    """Return the processes that were started with an environment variable; none without /proc."""
    found = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            if variable.encode() in file.read_bytes().split(b"\0"):
                found.append(file.parent.name)
    return found
