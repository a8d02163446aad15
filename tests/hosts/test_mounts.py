"""Volumes that are mounted late, and mounts that must not disturb a member. All with TLS."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.member.founding.site import DEADLINE, Node, Site, founded
from tests.member.storage.conftest import engine  # noqa: F401 - a fixture
from tests.support.directories import fingerprint
from tests.support.waiting import until

from .tools import run


@pytest.fixture
def site(tmp_path: Path, engine: object) -> Iterator[Site]:  # noqa: F811
    with founded(tmp_path) as site:
        yield site


@contextmanager
def mounted(point: Path, *source: str | Path) -> Iterator[None]:
    run("mount", *source, point)
    try:
        yield
    finally:
        run("umount", "--lazy", point)


def take_volume(node: Node) -> Path:
    """Kill a member, and leave it an empty mount point. Return where its files are."""
    node.kill()
    volume = node.volume.rename(node.volume.with_suffix(".volume"))
    node.volume.mkdir()
    return volume


def start(site: Site, *nodes: Node) -> None:
    site.start(*nodes)
    until(lambda: all(node.is_ready() for node in site.nodes))


def test_r10_a_late_mount_on_each_member_in_turn_harms_nothing(site: Site) -> None:
    for number, node in enumerate(site.nodes):
        volume = take_volume(node)
        before = fingerprint(volume)
        start(site, node)  # it replaces itself, under the mount point
        with mounted(node.volume, "--bind", volume):
            if number == 1:
                node.process.terminate()  # its last checkpoint comes before its next check
            assert site.run("put", f"key {number}", "1").code == 0
            code = node.process.wait(DEADLINE)
        if number != 1:
            assert code == 6
            assert f"data is in {node.volume}, hidden under a later mount: unmount" in node.log
        assert fingerprint(volume) == before
        start(site, node)
    for key in "k", "key 0", "key 1", "key 2":
        assert site.run("get", key).json[0]["val"] == 1


def test_blank_members_exit_for_their_volumes_and_members_miss_them(site: Site) -> None:
    a, b, _ = site.nodes
    members, first, second = site.members(), take_volume(a), take_volume(b)
    site.start(a, b)
    with mounted(a.volume, "--bind", first):
        with mounted(b.volume, "--bind", second):
            assert a.process.wait(DEADLINE) == b.process.wait(DEADLINE) == 6
            start(site, a, b)
        assert b.process.wait(DEADLINE) == 6
        assert f"on the volume that was unmounted from {b.volume}" in b.log
        assert [*b.volume.iterdir()] == []
        with mounted(b.volume, "--bind", second):
            start(site, b)
            assert site.members() == members


def test_overlays_and_bind_mounts_raise_no_false_alarm(site: Site, tmp_path: Path) -> None:
    a, b, _ = site.nodes
    lower, layers = take_volume(a), tmp_path / "layers"
    layers.mkdir()
    options = f"lowerdir={lower},upperdir={layers}/upper,workdir={layers}/work,xino=off"
    with mounted(layers, "-t", "tmpfs", "tmpfs"), mounted(b.volume, "--bind", b.volume):
        for name in "upper", "work":
            (layers / name).mkdir()
        with mounted(a.volume, "-t", "overlay", "-o", options, "overlay"):
            start(site, a)
            assert site.run("put", "k", "2").code == site.run("compact").code == 0
            time.sleep(2)
            until(lambda: all(node.is_ready() for node in site.nodes))
            (a.volume / "journal-1").unlink()
            assert a.process.wait(DEADLINE) == 6
            assert "journal-1 was deleted" in a.log
