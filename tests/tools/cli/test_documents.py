"""The shell examples in the documents run, and print what they say."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from bench.harness.cluster import free_addresses
from paxoskv.sync import LocalCluster

from .documents import blocks, run


def here(text: str, addresses: list[str]) -> str:
    """Replace the addresses in a document."""
    return re.sub(r"127\.0\.0\.1:333(\d)", lambda port: addresses[int(port[1]) - 1], text)


@pytest.mark.slow
@pytest.mark.parametrize("page", ["docs/shell.md", "docs/backup.md"])
def test_the_reference_of_the_command(
    tmp_path: Path, paxoskv_cluster: LocalCluster, page: str
) -> None:
    for block in blocks(page, "console"):
        commands = "\n".join(re.findall(r"^\$ (.*)", block, re.MULTILINE))
        wanted = "".join(re.findall(r"^[^$].*\n", block, re.MULTILINE))
        assert wanted
        begin = "export PAXOSKV_CLUSTER=127.0.0.1:3331\n"
        assert run(here(begin + commands, paxoskv_cluster.addresses), tmp_path) == wanted


@pytest.mark.processes
def test_a_member_with_tls(tmp_path: Path) -> None:
    (script,) = (each for each in blocks("docs/security.md", "sh") if "paxoskv start" in each)
    script = script.replace("paxoskv bootstrap", "paxoskv bootstrap --timeout 60")
    shown = run(here(script, [str(*free_addresses(1))]), tmp_path)
    assert '{"up":true,' in shown
