"""Only figures that can be trusted get into the documents, each with its source."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as cli
from bench import headlines, report
from bench.duel import documents
from bench.harness.load import ORDINARY
from bench.report import blocks, pages, provenance
from bench.report.sections import HEADLINES, SECTIONS
from bench.systems.etcd import Etcd
from bench.systems.paxoskv import PaxosKV
from bench.workloads import WORKLOADS, Scale
from bench.workloads.interleaved import Interleaved, supports

from .results import MACHINE, bench, of, recorded

ROOT = Path(__file__).parents[2]


@pytest.fixture
def readme(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A README with old figures. Results are looked for beside it."""
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    (tmp_path / "README.md").write_text(
        pages.README.begin.join(["before\n", "stale\n"]) + f"{pages.README.end}after\n"
    )
    return tmp_path / "README.md"


@pytest.fixture
def page(tmp_path: Path) -> Path:
    """A page of figures with text, and with places for its machine and two workloads."""
    places = blocks.MACHINE, pages.block("lock"), pages.block("restart")
    (tmp_path / "docs").mkdir()
    (tmp_path / pages.PAGE).write_text("".join(f"Text.\n\n{a}{b}\n" for a, b in places))
    return tmp_path / pages.PAGE


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (1281, "1,300"),
        (99.6, "100"),
        (9.96, "10"),
        (0.996, "1.0"),
        (0.5, "0.50"),
        (0.0412, "0.041"),
        (1e-9, "0"),
        (-246, "-250"),
        (float("nan"), "nan"),
    ],
)
def test_two_significant_digits(value: float, text: str) -> None:
    assert report.significant(value) == text


@pytest.mark.slow
def test_the_documents_get_the_newest_result_of_each_workload(readme: Path, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    report.save(tmp_path / "1.json", MACHINE, 3 * recorded())
    report.save(tmp_path / "2.json", MACHINE, 4 * of("lock", median=7.0))
    done = bench("readme", "--pictures", str(tmp_path / "copy"))
    assert done.exit_code == 0, done.output
    front, page = readme.read_text(), (tmp_path / pages.PAGE).read_text()
    assert front.startswith(f"before\n{pages.README.begin}")
    assert front.endswith(f"{pages.README.end}after\n")
    assert "stale" not in front
    for text in front, page:
        assert " | 7.0 ms | 7.0 ms | the same |" in text
        assert " | 600/s | 300/s | 2.0x faster |" in text
    assert "--only lock`: medians of 4 runs" in page
    assert {each.name for each in (tmp_path / "copy").iterdir()} == {"duel.svg", "throughput.svg"}
    assert [each.name for each in (tmp_path / "docs" / "pictures").iterdir()] == ["throughput.svg"]


def test_the_real_page_has_a_place_for_every_figure_and_publishes_each_once(tmp_path: Path) -> None:
    report.save(tmp_path / "1.json", MACHINE, 3 * recorded())
    old = (ROOT / pages.PAGE).read_text(encoding="utf-8")
    new = pages.figures(provenance.measurements(tmp_path / "1.json"), old)
    assert re.findall("^## .*", new, re.MULTILINE) == re.findall("^## .*", old, re.MULTILINE)
    assert {each for each in SECTIONS if not pages.block(each).read(new)} == {"duel", "fill"}
    assert all(
        each.begin in new for each in (documents.LOOPBACK, documents.DELAYED, documents.MIXED)
    )
    assert not re.search(r"^\|.*(`update`|all up|plain)", new, re.MULTILINE)
    assert re.search(
        r"is killed .*\n\| `set` while one member is down",
        pages.with_headlines("".join(pages.README), MACHINE, recorded()),
    )


@pytest.mark.parametrize(
    "workload", [each for each in SECTIONS if each not in ("wrappers", "stored")]
)
def test_the_real_page_has_only_rows_that_are_generated(workload: str, tmp_path: Path) -> None:
    def labels(page: str) -> set[str]:
        return {*re.findall(r"^\| (.*?) \|", pages.block(workload).read(page) or "", re.MULTILINE)}

    report.save(tmp_path / "1.json", MACHINE, of(workload))
    generated = pages.figures(provenance.measurements(tmp_path / "1.json"), "")
    assert labels((ROOT / pages.PAGE).read_text(encoding="utf-8")) <= labels(generated)


def test_the_published_loads_alone_give_the_same_page(tmp_path: Path) -> None:
    def page(records: list[dict[str, Any]]) -> str:
        report.save(tmp_path / "1.json", MACHINE, records)
        return pages.figures(provenance.measurements(tmp_path / "1.json"), "")

    everything, published = recorded(), recorded(Scale(published=True))
    assert len(published) < len(everything)
    assert page(published) == page(everything)


@dataclass
class Made:
    """A part of a workload that emits made-up records, and may then fail."""

    records: list[dict[str, Any]]
    fails: bool = False
    seconds: float = 0.0

    async def measure(self, emit: Any) -> None:
        for record in self.records:
            emit(record)
        if self.fails:
            raise RuntimeError


def test_a_figure_is_the_median_and_has_the_command_that_made_it(
    readme: Path, page: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = [record for each in (9876.0, 1.0, 1234.0) for record in of("restart", before=each)]
    monkeypatch.setattr(cli, "available", lambda _: [PaxosKV()])
    monkeypatch.setattr(cli, "describe", lambda: MACHINE)
    interrupted = Made(3 * of("lock"), fails=True)
    monkeypatch.setitem(WORKLOADS, "restart", lambda *_: [Made(runs)])
    monkeypatch.setitem(WORKLOADS, "lock", lambda *_: [interrupted])
    command = "full --only restart --only lock --most-keys 2000 --window 2"
    assert bench(*command.split()).exit_code == 1
    done = bench("readme")
    assert re.search("do not publish lock from .*: only a part of it was measured", done.stderr)
    assert "| throughput before a restart, writes/s | 1,200 |" in page.read_text()
    assert f"`python -m bench {command}`: medians of 3" in page.read_text()


@pytest.mark.parametrize(("only", "complete"), [("ordinary", True), ("watch-1", False)])
def test_one_ordinary_call_is_not_the_whole_workload(
    only: str, complete: bool, readme: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    planned = set()

    def plan(*arguments: Any, real: Any = WORKLOADS["ordinary"]) -> list[Made]:
        planned.update(load.operation for part in real(*arguments) for load in part.loads)
        return [Made(records)]

    records = of("ordinary")
    monkeypatch.setattr(cli, "available", lambda _: [PaxosKV()])
    monkeypatch.setattr(cli, "describe", lambda: MACHINE)
    monkeypatch.setitem(WORKLOADS, "ordinary", plan)
    assert bench("quick", "--only", only).exit_code == 0
    assert len(planned) == (len(ORDINARY) if complete else 1)
    (found,) = provenance.measurements(*readme.parent.glob("*.json"))
    assert found.complete == complete


@pytest.mark.parametrize(
    ("release", "runs", "reason"),
    [("0.2.0", 3, "it is of paxoskv 0.2.0"), (MACHINE["paxoskv"], 2, "it has 2 of the 3 runs")],
)
def test_an_old_or_short_result_gets_a_warning(
    release: str, runs: int, reason: str, readme: Path, page: Path, tmp_path: Path
) -> None:
    good, bad = tmp_path / "1.json", tmp_path / "2.json"
    report.save(bad, {**MACHINE, "paxoskv": release}, runs * of("lock", median=7.0))
    done = bench("readme")
    assert (done.exit_code, f"do not publish lock from {bad}: {reason}" in done.stderr) == (0, True)
    assert "| 7.0 ms" in page.read_text()
    report.save(good, MACHINE, 3 * of("lock", median=8.0))
    assert "warning" not in bench("readme", "--result", str(bad), "--result", str(good)).stderr
    assert "| 8.0 ms" in page.read_text()


@pytest.mark.parametrize(("others", "is_said"), [(None, False), (5.4, False), (11.0, True)])
def test_a_busy_machine_is_admitted(others: float | None, is_said: bool) -> None:
    assert ("Other processes used" in provenance.source("command", 3, others)) == is_said


def test_a_run_without_a_call_gets_a_warning(readme: Path, tmp_path: Path) -> None:
    report.save(tmp_path / "1.json", MACHINE, 2 * of("lock") + of("lock", clients=float("nan")))
    assert ": a run completed no call" in bench("readme").stderr


def test_figures_without_a_new_result_stay_as_they_are(
    readme: Path, page: Path, tmp_path: Path
) -> None:
    report.save(tmp_path / "1.json", MACHINE, 3 * (of("lock") + of("processes") + of("restart")))
    assert bench("readme").exit_code == 0
    before = {*readme.read_text().splitlines(), *page.read_text().splitlines()}
    report.save(tmp_path / "1.json", MACHINE, 3 * of("lock", median=7.0))
    assert bench("readme").exit_code == 0
    after = {*readme.read_text().splitlines(), *page.read_text().splitlines()}
    assert len(before - after) == len(after - before) == 4
    assert all("7.0 ms" in line for line in after - before)
    assert page.read_text().count("Text.") == 3


def test_the_machine_is_named_once_and_older_figures_keep_theirs(page: Path) -> None:
    lock, restart = pages.block("lock"), pages.block("restart")
    text = blocks.with_figures(page.read_text(), {lock: "1", restart: "2"}, MACHINE)
    assert (text.count("Measured on"), blocks.outdated(text)) == (1, [])
    larger = {**MACHINE, "cores": "64"}
    text = blocks.with_figures(text, {lock: "3"}, larger)
    assert blocks.MACHINE.read(text).startswith("Measured on 64 cores")
    assert restart.read(text).startswith("2\n\nMeasured on 2 cores")
    assert (lock.read(text), blocks.outdated(text)) == ("3", ["restart"])
    assert blocks.with_figures(text, {restart: "4"}, larger).count("Measured on") == 1


def test_figures_of_an_earlier_release_name_it_and_the_page_lists_its_machine(page: Path) -> None:
    lock, restart = pages.block("lock"), pages.block("restart")
    first, second = {**MACHINE, "paxoskv": "1.0"}, {**MACHINE, "paxoskv": "1.1", "cores": "64"}
    text = blocks.with_figures(page.read_text(), {lock: "1", restart: "2"}, first)
    for _ in range(2):
        text = blocks.with_figures(text, {lock: "3"}, second)
        assert re.findall(r"on (\d+) cores", blocks.MACHINE.read(text)) == ["64", "2"]
        assert restart.read(text) == "2\n\nMeasured on release 1.0."
        assert (lock.read(text), blocks.outdated(text)) == ("3", ["restart"])
    ambiguous = blocks.with_figures(text, {lock: "4"}, {**first, "cores": "8"})
    assert restart.read(ambiguous).startswith("2\n\nMeasured on 2 cores")
    assert blocks.with_figures(text, {restart: "4"}, second).count("Measured on") == 1


def test_no_document_is_written_after_an_error(readme: Path, tmp_path: Path) -> None:
    assert "measure first: python -m bench full\n" in bench("readme").stderr
    report.save(tmp_path / "1.json", MACHINE, 3 * of("lock"))
    report.save(tmp_path / "2.json", {**MACHINE, "cores": "64"}, 3 * of("growth"))
    assert "2.json is of 64 cores" in bench("readme").stderr
    (tmp_path / "3.json").write_text("[]")
    assert "3.json is not a result" in bench("readme").stderr
    report.save(tmp_path / "3.json", MACHINE, 3 * of("growth"))
    readme.write_text(pages.README.begin)
    assert "the README needs these two lines" in bench("readme").stderr
    assert not (tmp_path / "docs").exists()


def test_results_of_earlier_releases_are_read(tmp_path: Path) -> None:
    first = {"system": "paxoskv", "operation": "set", "callers": 1, "processes": 1, "repetition": 0}
    stalls = {"workload": "stalls", "system": "paxoskv", "operation": "set", "callers": 64}
    wrappers = {"workload": "doors", "system": "paxoskv", "operation": "get, trio", "callers": 1}
    records = [
        {"workload": "latency", **first, "median": 1.5},
        {"workload": "latency", **first, "system": "floor", "operation": "put", "median": 0.5},
        {"workload": "throughput", **first, "processes": 2, "median": 99.0},
        {"workload": "growth", "system": "paxoskv", "varied": "keys", "to": 10},
        {"workload": "recovery", "system": "paxoskv", "to": 10},
        {**stalls, "rate": 7.0, "median": 1.0, "p999": 2.0, "longest": 3.0},
        {**wrappers, "clients": 370.0, "more": 0.0},
    ]
    path = tmp_path / "old.json"
    path.write_text(json.dumps({"machine": MACHINE, "records": records}))
    page = pages.figures(provenance.measurements(path), "")
    assert "| `set` of a new key | 1.5 ms |  |  | 0.50 ms |" in page
    assert "| `set` of a new key | 7.0/s |" in page
    assert "| get, trio, one caller | 370 |\n" in page
    report.save(path, *report.load(path))
    assert json.loads(path.read_text())["records"][-1] == records[-1]


def save_headline_run(results: Path, time: str, handoff: float) -> None:
    """Save a run in which etcd's lock handoff takes 4 ms."""
    records = [
        {**each, "median": handoff} if each["system"] == "paxoskv" else each
        for each in recorded()
        if each["workload"] in headlines.NAMES
    ]
    (results / "headlines").mkdir(exist_ok=True)
    report.save(results / f"headlines/20260101-{time}.json", MACHINE, records)


@pytest.mark.parametrize(
    ("handoffs", "cells"),
    [
        ((2.0, 1.0, 3.0), "2.0 ms | 4.0 ms | 1.3 to 4.0x faster"),
        ((8.0, 8.0, 8.0), "8.0 ms | 4.0 ms | 2.0x slower"),
        ((2.0, 2.0, 4.8), "2.0 ms | 4.0 ms | similar: 0.50 to 1.2x"),
        ((4.1, 6.0, 8.0), "6.0 ms | 4.0 ms | similar: 1.0 to 2.0x"),
    ],
)
def test_the_readme_says_faster_or_slower_only_if_every_run_does(
    handoffs: tuple[float, ...], cells: str, readme: Path, tmp_path: Path
) -> None:
    for time, handoff in zip(("100000", "103000", "110000"), handoffs, strict=True):
        save_headline_run(tmp_path, time, handoff)
    assert bench("headlines", "--publish").exit_code == 0
    text = readme.read_text()
    assert f"| lock handoff, 8 processes | {cells} |" in text
    assert pages.with_headlines(text, MACHINE, recorded()) == text, "one run replaces no range"


@pytest.mark.parametrize("times", [(), ("100000", "120000"), ("100000", "103000", "105959")])
def test_the_readme_needs_three_runs_over_an_hour(
    times: tuple[str, ...], readme: Path, tmp_path: Path
) -> None:
    for time in times:
        save_headline_run(tmp_path, time, 2.0)
    assert "spread over at least an hour" in bench("headlines", "--publish").stderr
    assert "stale" in readme.read_text()


def test_a_headline_run_has_the_loads_of_every_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.workloads.aetcd_missing", str)
    systems = [PaxosKV(), Etcd()]
    records = [
        {**part.describe(load), "system": system.name, "rate": 1.0, "median": 1.0}
        for name in headlines.NAMES
        for part in headlines.plan(name, headlines.SCALE, systems)
        if isinstance(part, Interleaved)
        for load in part.loads
        for system in systems
        if supports(system, load)
    ]
    lines = [line for each in HEADLINES.values() for line in each]
    assert len(records) <= 2 * len(lines)
    assert all(line.row_of_runs([records + of("stalls") + of("failover")]) for line in lines)
