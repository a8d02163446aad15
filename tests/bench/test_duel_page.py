"""The simulated duels of the manual print and draw what the page shows."""

from __future__ import annotations

from pathlib import Path

import pytest

from docs.experiments import DOCS, OUTPUT, PAGE, PICTURE, run
from tests.tiers import sample

TEXT = PAGE.read_text(encoding="utf-8")
OUTPUTS = OUTPUT.findall(TEXT)
ADVICE = "run `python -m docs.experiments`, and check the page's answers"


def test_every_output_is_checked() -> None:
    assert len(OUTPUTS) == TEXT.count("| rounds/s |") >= 4


@pytest.mark.processes
@pytest.mark.parametrize("number", sample(range(len(OUTPUTS)), quick=[0]))
def test_an_output_is_current(number: int) -> None:
    command, output = OUTPUTS[number]
    assert run(command) == output, ADVICE


@pytest.mark.slow
def test_the_picture_is_current(tmp_path: Path) -> None:
    ((command, file),) = PICTURE.findall(TEXT)
    run(command, tmp_path / "new.svg")
    assert (tmp_path / "new.svg").read_bytes() == (DOCS / file).read_bytes(), ADVICE
