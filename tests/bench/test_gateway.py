"""``python -m bench gateway`` measures, and writes its section. No speed is asserted."""

from __future__ import annotations

from shutil import which

import pytest
from click.testing import CliRunner

from bench.__main__ import main
from bench.gateway.documents import table, with_table
from bench.gateway.measure import CONSUL, GATEWAY, Plan, Samples
from bench.report import pages
from bench.report.machine import describe

FIGURES = [f"{method} {each}" for method in ("PUT", "GET") for each in ("rate", "cpu", "first")]
FIGURES += ["wake", "idle", "idle first", "idle without"]


def samples(ours: list[float], theirs: list[float]) -> Samples:
    systems = {GATEWAY: ours, CONSUL: theirs}
    return {(each, name): systems[name] for each in FIGURES for name in systems}


def test_a_ratio_compares_within_each_run() -> None:
    shown = table(Plan(), samples([1234, 100, 4000], [2468, 1000, 100]))
    assert "| PUT, per second | 1,200 | 1,000 | 0.50 |" in shown
    assert "| PUT, per second | 0 | 0 |  |" in table(Plan(), samples([0], [0]))


def test_a_new_table_replaces_the_old_one() -> None:
    machine, page = describe(), (pages.ROOT / pages.PAGE).read_text(encoding="utf-8")
    first = with_table(page, Plan(), samples([7700], [1]), machine, "1")
    second = with_table(first, Plan(), samples([8800], [1]), machine, "1")
    assert second == first.replace("| 7,700 | 1.0 | 7,700 |", "| 8,800 | 1.0 | 8,800 |") != first


@pytest.mark.slow
@pytest.mark.skipif(not which("wrk"), reason="wrk makes the load")
def test_smoke() -> None:
    result = CliRunner().invoke(main, ["gateway", "--smoke"])
    assert result.exit_code == 0, result.output
    assert "woken 10 queries" in result.stdout
    assert (CONSUL in result.stdout) == bool(which("consul"))
