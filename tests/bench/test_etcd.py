"""The client of etcd builds with the packages of each Debian, and makes its cheapest calls."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from bench.systems import etcd


@pytest.mark.parametrize(
    "packages",
    [
        {"clientv3", "clientv3/concurrency", "pkg/transport"},
        {"client/v3", "client/v3/concurrency", "client/pkg/transport"},
    ],
    ids=["Debian 12", "Debian 13"],
)
def test_the_client_imports_the_packages_that_are_installed(
    packages: set[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for each in packages:
        (tmp_path / "src/go.etcd.io/etcd" / each).mkdir(parents=True, exist_ok=True)
    (tmp_path / "go").write_text('#!/bin/sh\ncat *.go >"$3"\n')
    (tmp_path / "go").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(etcd, "servers_missing", str)
    monkeypatch.setattr(etcd, "GOPATH", tmp_path)
    monkeypatch.setattr(etcd, "BUILT", tmp_path / "built")
    assert not etcd.Etcd().missing()
    assert {*re.findall(r'"go.etcd.io/etcd/(.*)"', etcd.BUILT.read_text())} == packages
