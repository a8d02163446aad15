"""``python -m bench gateway`` measures, and writes its report. No speed is asserted."""

from __future__ import annotations

from pathlib import Path
from shutil import which

import pytest
from click.testing import CliRunner

from bench.__main__ import main
from bench.extra.gateway import command
from bench.extra.gateway.measure import CONSUL, GATEWAY, Plan, Samples
from bench.extra.gateway.table import table

FIGURES = [f"{method} {each}" for method in ("PUT", "GET") for each in ("rate", "cpu", "first")]
FIGURES += ["wake", "idle", "idle first", "idle without"]


def samples(ours: list[float], theirs: list[float]) -> Samples:
    systems = {GATEWAY: ours, CONSUL: theirs}
    return {(each, name): systems[name] for each in FIGURES for name in systems}


def test_a_ratio_compares_within_each_run() -> None:
    shown = table(Plan(), samples([1234, 100, 4000], [2468, 1000, 100]))
    assert "| PUT, per second | 1,200 | 1,000 | 0.50 |" in shown
    assert "| PUT, per second | 0 | 0 |  |" in table(Plan(), samples([0], [0]))


def test_the_report_has_the_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "which", str)
    monkeypatch.setattr(command, "consul_version", lambda: "1")
    monkeypatch.setattr(command, "run_measurement", lambda _: samples([7700], [1]))
    assert CliRunner().invoke(main, ["gateway", "--docs"]).exit_code == 0
    assert "| 7,700 | 1.0 | 7,700 |" in (tmp_path / "gateway.md").read_text(encoding="utf-8")


@pytest.mark.slow
@pytest.mark.skipif(not which("wrk"), reason="wrk makes the load")
def test_smoke() -> None:
    result = CliRunner().invoke(main, ["gateway", "--smoke"])
    assert result.exit_code == 0, result.output
    assert "woken 10 queries" in result.stdout
    assert (CONSUL in result.stdout) == bool(which("consul"))
