"""Volumes that change under `paxoskv start`, with TLS. The tests follow each message's advice."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from paxoskv.member.backup.file import BackupReader
from paxoskv.values import encode_value
from tests.support.directories import delete, fingerprint, put_at
from tests.support.waiting import until
from tests.tools.cli.shell import command

from .site import DEADLINE, Site, founded

pytestmark = [
    pytest.mark.processes,
    pytest.mark.cpu(20),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux can bind a path"),
]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with founded(tmp_path) as site:
        yield site


@pytest.mark.slow
def test_blank_members_get_their_volumes_late(site: Site, tmp_path: Path) -> None:
    a, b, c = site.nodes
    members = site.members()
    for node, name in (a, "a"), (b, "b"):
        node.kill()
        node.volume.rename(tmp_path / name)
    site.start(a, b)

    shutil.copy(tmp_path / "b/acceptor.toml", b.volume)
    until(lambda: "restart this member" in b.log)
    put_at(a.volume, tmp_path / "a")
    assert a.process.wait(DEADLINE) == 6
    assert "start it again" in a.log
    a.start()
    until(a.is_ready)
    assert site.run("put", "k", "2").code == 0
    assert "files have appeared" in str(site.run("status").json)
    assert "restart this member" in b.page("/readyz")
    assert [each.name for each in b.volume.iterdir()] == ["acceptor.toml"]

    shutil.copytree(tmp_path / "b", b.volume, dirs_exist_ok=True)
    b.kill()
    b.start()
    before = fingerprint(tmp_path / "b")
    hidden = put_at(c.volume, tmp_path / "b")
    assert c.process.wait(DEADLINE) == 6
    assert f"data is in {hidden}: move it back, or start the member there" in c.log
    assert fingerprint(c.volume) == before
    c.volume = hidden
    c.start()
    until(lambda: all(node.is_ready() for node in site.nodes))
    assert site.members() == members


def test_deleted_members_are_replaced_or_their_files_rescued(site: Site, tmp_path: Path) -> None:
    a, *others = site.nodes
    delete(a.volume)
    assert a.process.wait(DEADLINE) == 6
    assert "replace the member: empty its directory" in a.log
    until(lambda: all(node.is_ready() for node in others))
    site.environment["PAXOSKV_ENGINE"] = "sqlite"
    a.start()
    until(lambda: all(node.is_ready() for node in site.nodes))
    assert site.run("put", "k", "2").code == 0

    manual = (Path(__file__).parents[3] / "docs/backup.md").read_text()
    (recipe,) = re.findall(r"```sh\n([^`]*/proc/\$PID[^`]*)```", manual)
    for node in site.nodes:
        delete(node.volume)
    until(lambda: all("Do not stop this member" in node.log for node in site.nodes))
    assert not any(node.is_ready() for node in site.nodes)
    assert site.run("put", "k", "3", timeout=1).code == 4
    for node in site.nodes:
        node.volume.mkdir()
        environment = os.environ | {"PID": str(node.process.pid)}
        subprocess.run(["sh", "-c", recipe], cwd=node.volume, env=environment, check=False)
    sources = [f"--from={node.volume}" for node in site.nodes]
    saved = command("backup", str(tmp_path / "backup"), *sources)
    assert saved.code == 0, saved.error
    with (tmp_path / "backup").open("rb") as file:
        entries = [each for batch in BackupReader(file, "backup").batches() for each in batch]
    assert ("k", 1, encode_value(2)) in [tuple(each) for each in entries]
    a.process.terminate()
    assert a.process.wait(DEADLINE) == 0
    assert "stops, and must be replaced" in a.log
