"""The simulated duels of the manual and the README print and draw what the pages show."""

from __future__ import annotations

from pathlib import Path

import pytest

from docs.experiments import OUTPUT, PAGE, PAGES, PICTURE, excerpt, run

TEXT = "".join(page.read_text(encoding="utf-8") for page in PAGES)
OUTPUTS = OUTPUT.findall(TEXT)
PICTURES = [
    (command, page.parent / file)
    for page in PAGES
    for command, file in PICTURE.findall(page.read_text(encoding="utf-8"))
]
ADVICE = "run `python -m docs.experiments`, and check the page's answers"


def test_every_output_is_checked() -> None:
    assert len(OUTPUTS) == TEXT.count("<!-- output -->") >= 4


def test_every_picture_of_the_duel_page_is_checked() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert len(PICTURE.findall(text)) == text.count("![") >= 4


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
