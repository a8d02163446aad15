"""The client of etcd builds with the packages of each Debian, and makes its cheapest calls."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from bench.duel import measure
from bench.duel.results import Plan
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


def counters(url: str) -> list[float]:
    """Return how many transactions and reads a member has begun."""
    with build_opener(ProxyHandler({})).open(f"{url}/metrics") as response:
        page = response.read().decode()
    pattern = r'grpc_server_started_total{grpc_method="%s".* (\S+)'
    return [float(re.search(pattern % each, page)[1]) for each in ("Txn", "Range")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "count", "options", "does_read"),
    [
        ("etcd-backoff", 4, {}, True),
        ("etcd-patient", 4, {}, True),
        ("etcd", 4, {"pause_ms": 5}, True),
        ("etcd", 4, {"conflicts": 50}, True),
        ("etcd", 4, {"rate": 20}, True),
        ("etcd", 4, {}, False),
        ("etcd-backoff", 1, {"pause_ms": 5}, False),
    ],
)
async def test_a_proposer_reads_only_where_its_transaction_would_lose(
    strategy: str, count: int, options: dict, does_read: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if missing := etcd.Etcd().missing():
        pytest.skip(missing)
    plan, before = replace(Plan([count], [strategy], 1, 2.0, 1, 0.0), **options), []

    async def begin(arena: measure.Arena) -> None:
        before.extend(counters(*arena.addresses))

    monkeypatch.setattr(measure.Arena, "begin", begin)
    async with measure.open_arena(plan, etcd=True) as arena:
        result = await measure._duel(plan, arena, strategy, count, 0)
        transactions, reads = (
            b - a for a, b in zip(before, counters(*arena.addresses), strict=True)
        )
    assert bool(reads) == does_read
    assert result.rounds == pytest.approx(transactions + reads, abs=count)
    if strategy != "etcd":
        assert reads == pytest.approx(transactions - result.decisions, abs=count)
