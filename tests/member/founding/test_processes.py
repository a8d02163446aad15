"""`paxoskv start` and `paxoskv bootstrap` as an operator uses them, with TLS."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.waiting import until

from .site import DEADLINE, Site

pytestmark = [pytest.mark.processes, pytest.mark.cpu(20)]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.close()


def test_members_found_a_cluster_and_replace_themselves(site: Site) -> None:
    a, b, c = site.nodes
    site.start(a, b)
    assert "waits for a quorum to join, or for `paxoskv bootstrap`" in a.page("/readyz")
    assert "\npaxoskv_blank 1.0\n" in a.page("/metrics")
    assert site.run("get", "k", timeout=0.5).code == 4
    silent = site.run("bootstrap", timeout=0.5)
    assert (silent.code, c.address in silent.error) == (4, True)
    site.start(c)
    founded = site.run("bootstrap")
    assert (founded.code, len(founded.json)) == (0, 3)
    assert site.run("put", "k", "1").code == 0
    assert site.run("bootstrap")[:2] == founded[:2]
    assert tomllib.loads((a.volume / "acceptor.toml").read_text())["token_base"] > 2**50

    before = site.members()
    for node in a, b:
        node.wipe()
        node.start()
        until(node.is_ready)
        assert site.members()[node.address] != before[node.address]
        replaced = f"predecessor at {node.address}, acceptor {before[node.address]}"
        until(lambda: replaced in node.log)  # noqa: B023
        until(lambda: "\npaxoskv_replacements_total 1.0\n" in node.page("/metrics"))  # noqa: B023
    until(lambda: "is joining, phase filling: copied" in b.log)
    c.process.terminate()
    assert c.process.wait(DEADLINE) == 0
    assert site.run("get", "k").json[0]["val"] == 1  # from the two replacements alone


def test_a_lost_majority_halts_until_a_backup_is_restored(site: Site, tmp_path: Path) -> None:
    a, b, c = site.nodes
    backup = str(tmp_path / "backup")
    site.start(a, b, c)
    assert site.run("bootstrap").code == 0
    site.run("put", "k", "1")
    assert site.run("backup", backup).code == 0
    assert site.run("bootstrap", "--from", backup).code == 6
    a.wipe()
    b.wipe()
    site.start(a, b)
    until(lambda: "If a majority of the volumes is lost" in a.log)
    halted = site.run("bootstrap", timeout=3)
    assert halted.code == (6 if "--from" in halted.error else 4)  # 4: the machine is that slow
    until(lambda: not any(node.is_ready() for node in (a, b, c)))

    c.wipe()
    site.start(c)
    assert site.run("bootstrap", "--from", backup).code == 0
    assert site.run("get", "k").json[0]["val"] == 1
    assert site.run("put", "k", "2").json[0]["ver"] == 1
    assert not (a.volume / "founding").exists()

    unlisted = site.add_node()
    site.start(unlisted)
    until(lambda: f"waits for `paxoskv members --add {unlisted.address}`" in unlisted.log)
    assert (len(site.members()), unlisted.is_ready()) == (3, False)
    assert unlisted.page("/readyz").endswith("; joining, phase waiting\n")
    assert site.run("members", "--add", unlisted.address, "--remove", c.address).code == 0
    until(unlisted.is_ready)
    c.kill()
    c.start()
    assert (c.process.wait(DEADLINE), "was removed" in c.log) == (6, True)
