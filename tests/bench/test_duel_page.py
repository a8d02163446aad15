"""The simulated duels of the manual print and draw what the pages show."""

from __future__ import annotations

from pathlib import Path

import pytest

from docs.experiments import DOCS, OUTPUT, PAGES, PICTURE, excerpt, run

TEXT = "".join(page.read_text(encoding="utf-8") for page in PAGES)
OUTPUTS = OUTPUT.findall(TEXT)
ADVICE = "run `python -m docs.experiments`, and check the page's answers"


def test_every_output_is_checked() -> None:
    assert len(OUTPUTS) == TEXT.count("<!-- output -->") >= 4


@pytest.mark.processes
@pytest.mark.parametrize("number", range(len(OUTPUTS)))
def test_an_output_is_current(number: int) -> None:
    command, output = OUTPUTS[number]
    assert excerpt(run(command), output) == output, ADVICE


@pytest.mark.slow
@pytest.mark.parametrize("number", range(TEXT.count("![")))
def test_a_picture_is_current(number: int, tmp_path: Path) -> None:
    command, file = PICTURE.findall(TEXT)[number]
    run(command, tmp_path / "new.svg")
    assert (tmp_path / "new.svg").read_bytes() == (DOCS / file).read_bytes(), ADVICE
