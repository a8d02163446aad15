"""A reason excuses only its own statement, and the lists name statements that exist."""

from __future__ import annotations

import json
import runpy

import pytest
from coverage import Coverage

from tests.checkers.simulation.run import WORKS

from .expected import DEEP_WORKS, DISTANT_WORKS, REASONS, ROOT, SIMULATED
from .gaps import Gap, Place, gaps_in, within

EXAMPLE = """\
def sign(n):
    if n < 0:
        return -1
    if n > 0:
        n = 1
    return n

def half(n):
    if n < 0:
        return -1
    return n / 2

sign(1), half(1)
"""


@pytest.fixture
def gaps(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "example.py").write_text(EXAMPLE)
    coverage = Coverage(data_file=None, branch=True, include=["example.py"])
    with coverage.collect():
        runpy.run_path("example.py")
    coverage.json_report(outfile="report")
    return gaps_in(json.loads((tmp_path / "report").read_text())["files"])


def test_missed_branches_and_lines_are_found(gaps, tmp_path):
    assert {gap[1:] for gap in gaps} == {(2, 3), (3, None), (4, 6), (9, 10), (10, None)}
    described = Gap("example.py", 4, 6).describe(tmp_path)
    assert described == "example.py:4: `if n > 0:` never goes to line 6"


@pytest.mark.parametrize(
    ("place", "expected"),
    [
        (("sign", "return -1"), {(2, 3), (3, None)}),
        (("half", "if n < 0"), {(9, 10), (10, None)}),
        (("sign", "if n > 0", True), {(4, 6)}),
        (("sign", "if n < 0", True), set()),
        (("sign", "def"), {(2, 3), (3, None), (4, 6)}),
    ],
)
def test_a_place_has_only_its_own_gaps(gaps, tmp_path, place, expected):
    assert {gap[1:] for gap in within(gaps, [Place("example.py", *place)], tmp_path)} == expected


@pytest.mark.parametrize("text", ["return", "raise"])
def test_a_place_must_be_one_statement(gaps, tmp_path, text):
    with pytest.raises(LookupError, match=f"sign has no single `{text}`"):
        within(gaps, [Place("example.py", "sign", text)], tmp_path)


def test_the_lists_are_up_to_date():
    assert all(place.lines(ROOT) for each in (REASONS | SIMULATED).values() for place in each)
    assert {*DEEP_WORKS, *DISTANT_WORKS} <= {*WORKS}
