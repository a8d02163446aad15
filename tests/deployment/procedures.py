"""Runs the manual's procedures as printed."""

from __future__ import annotations

from tests.hosts.__main__ import obstacle
from tests.tools.cli.documents import blocks

from .machines import YOURS, Machines

OBSTACLE = obstacle()


def printed(page: str, containing: str) -> str:
    (block,) = (each for each in blocks(page, "(?:ba)?sh") if containing in each)
    return block


def call(machines: Machines, name: str, command: str) -> str:
    tls = f"--ca tls/ca.pem --cert tls/{name}.pem --key tls/{name}.key"
    return machines.run(YOURS, f"paxoskv {command} --cluster kv-0:3331 --timeout 60 {tls}").strip()
