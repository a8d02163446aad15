"""``--slow`` delays the answers of the member that hurts most, once the warm-up is over."""

from __future__ import annotations

import csv
import json
from collections import Counter
from pathlib import Path

import pytest

from bench.duel import measure, simulation
from bench.duel.slow import Slowdown
from bench.systems.etcd import Etcd
from paxoskv.client.links.link import Link
from paxoskv.paxos.requests import KIND
from paxoskv.wire.messages import PASS
from tests.conftest import needs_rocksdict

from .duels import ROOT, duel, rows, texts


def test_it_is_swept_plotted_and_exported(tmp_path: Path) -> None:
    got = rows("--proposers 1 --acceptors 1 --strategy set --slow 0,7 --csv", tmp_path / "a.csv")
    assert [(row["slow_ms"], round(row["median_ms"])) for row in got] == [(0, 20), (7, 27)]
    written = csv.DictReader((tmp_path / "a.csv").read_text().splitlines())
    assert [row["slow_ms"] for row in written] == ["0.0", "7.0"]
    assert "delay of the slow member, in ms" in texts((tmp_path / "duel.svg").read_text())


def test_the_warm_up_is_not_slowed(monkeypatch: pytest.MonkeyPatch) -> None:
    tallies, summarize = [], simulation.summarize
    monkeypatch.setattr(simulation, "summarize", lambda *a: tallies.extend(a[2]) or summarize(*a))
    rows("--proposers 1 --acceptors 1 --strategy set --slow 0,1000")
    usual, slow = tallies
    assert slow.earlier_winners == usual.earlier_winners != []
    assert len(slow.winners) <= 1


def test_the_other_members_answer_in_time() -> None:
    (row,) = rows("--proposers 1 --strategy backoff --slow 1000")
    assert row["median_ms"] == pytest.approx(40)


@pytest.mark.heavy
@pytest.mark.parametrize("down", [0, 1])
@pytest.mark.parametrize("seed", range(5))
def test_the_slow_member_is_the_one_that_passes_the_turns(
    seed: int, down: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    slowdown, passes, ask = Slowdown(0.001), Counter(), Link.ask

    def counted(link, frame, *more, **options):
        passes[link.addresses[0].host] += any(each[KIND] == PASS for each in frame.requests)
        return ask(link, frame, *more, **options)

    monkeypatch.setattr(Link, "ask", counted)
    monkeypatch.setattr(simulation, "Slowdown", lambda _: slowdown)
    rows(f"--proposers 3 --strategy queued --slow 1 --seed {seed} --down {down}")
    assert passes.most_common(1)[0][0] == f"acceptor{slowdown.member + 1}"


def test_sites_are_refused() -> None:
    done = duel("--slow 5 --members London --sites", ROOT / "bench/duel/regions.csv")
    assert done.exit_code == 2
    assert "--sites excludes --slow" in done.stderr


@needs_rocksdict
@pytest.mark.parametrize(
    "strategy",
    [
        pytest.param("set", marks=pytest.mark.processes),
        pytest.param("etcd", marks=pytest.mark.slow),
    ],
)
def test_a_real_member_is_slow_only_during_a_duel(
    strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if missing := strategy == "etcd" and Etcd().missing():
        pytest.skip(missing)

    async def check(arena: measure.Arena) -> None:
        assert arena.slowdown.since == float("inf")
        assert arena.addresses != arena.direct, "the duel without a delay pays for relays too"

    monkeypatch.setattr(measure.Arena, "check", check)
    done = duel(
        "--proposers 1 --acceptors 1 --slow 0,200 --seconds 0.5 --json --strategy", strategy
    )
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout.splitlines()[1])["decisions"] <= 2
