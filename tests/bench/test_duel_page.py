"""The simulated duels of the manual and the README print and draw what the pages show."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from bench.duel import command as duel_command
from bench.duel.table import Table
from docs.experiments import OUTPUT, PAGE, PAGES, PICTURE, excerpt, run

from .duels import ROOT, duel

TEXT = "".join(page.read_text(encoding="utf-8") for page in PAGES)
OUTPUTS = OUTPUT.findall(TEXT)
PICTURES = [
    (command, page.parent / file)
    for page in PAGES
    for command, file in PICTURE.findall(page.read_text(encoding="utf-8"))
]
BESIDE_PICTURES = {
    "simulated": "proposers | decisions/s | fairness",
    "conflicts": "conflicts | dec./trip | decisions/s, all runs",
    "load": "rate | decisions/s | median ms",
    "sites": "conflicts | site | median ms | p99 ms | limit ms",
}
DISCUSSED = [*OUTPUTS, *((command, BESIDE_PICTURES[file.stem]) for command, file in PICTURES)]
ADVICE = "run `python -m docs.experiments`, and check the page's answers"


def test_every_output_is_checked() -> None:
    assert len(OUTPUTS) == TEXT.count("<!-- output -->") >= 4


def test_every_picture_of_the_duel_page_is_checked() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert len(PICTURE.findall(text)) == text.count("![") >= 4


@pytest.mark.parametrize("number", range(len(DISCUSSED)))
def test_a_terminal_shows_the_columns_that_the_page_discusses(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (command, table), plans = DISCUSSED[number], []
    (tmp_path / "mine.py").write_text("def patient(*_): return 0")
    (tmp_path / "bench").symlink_to(ROOT / "bench")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(duel_command, "_run", lambda own, *_: plans.extend(own))
    assert duel(command.removeprefix("python -m bench duel")).exit_code == 0
    assert headings(table) <= headings(Table(plans, 80).head())


def headings(table: str) -> set[str]:
    return {each.strip() for each in table.splitlines()[0].split("|")}


def test_the_readme_says_for_how_long_its_proposers_have_starved() -> None:
    text = " ".join((ROOT / "README.md").read_text(encoding="utf-8").split())
    assert "--round-trips 100 " in text
    assert "win nothing in these two simulated seconds" in text


@pytest.mark.processes
@pytest.mark.parametrize("number", range(len(OUTPUTS)))
def test_an_output_is_current(number: int) -> None:
    command, output = OUTPUTS[number]
    assert excerpt(run(command), output) == output, ADVICE


@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(PICTURES)))
def test_a_picture_is_current(number: int, tmp_path: Path) -> None:
    command, file = PICTURES[number]
    run(command, tmp_path / "new.svg")
    assert (tmp_path / "new.svg").read_bytes() == file.read_bytes(), ADVICE
