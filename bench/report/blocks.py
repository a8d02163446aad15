"""The generated blocks of a Markdown page, each between two comments. The rest is written by hand.

Tables are measured one at a time, so the page of figures may mix several *setups*: a machine with
its versions of the software. The page lists its setups at the top, the newest first. A table from
an earlier one ends with a short note, such as "Measured on release 0.4.0." If two setups have the
same release, that note would be ambiguous, so the earlier one is spelled out under its tables.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from textwrap import fill
from typing import Final, NamedTuple

from .machine import sentence, versions

WIDTH: Final = 100
"""The length of a line of text."""

_MEASURED: Final = "Measured on "
"""The beginning of the paragraph that names a setup."""

_FIGURES: Final = re.compile(r"^<!-- (workload|duel)\b.* -->\n", re.MULTILINE)
"""The first line of a block with figures."""


class Block(NamedTuple):
    """The two lines that enclose a generated part of a page."""

    begin: str
    end: str

    def read(self, page: str) -> str | None:
        """Return its text in a page; None if the page has no place for it."""
        text, found, _ = page.partition(self.begin)[2].partition(self.end)
        return text.strip() if found else None

    def write(self, page: str, text: str) -> str:
        """Return a page that has a place for it, with a new text there."""
        before, _, rest = page.partition(self.begin)
        return f"{before}{self.begin}\n{text}\n\n{self.end}{rest.partition(self.end)[2]}"

    def missing(self, name: str) -> str:
        """Return the error for a page that has no place for it."""
        return f"{name} needs these two lines:\n{self.begin}{self.end}".strip()


MACHINE: Final = Block("<!-- machine -->\n", "<!-- end of machine -->\n")
"""Where the page of figures lists its setups."""


def paragraph(text: str) -> str:
    """Return a text as wrapped lines. What is in backticks stays on one line, to be copied."""
    joined = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), text)
    return fill(joined, WIDTH, break_long_words=False, break_on_hyphens=False).replace("\0", " ")


def with_figures(page: str, texts: Mapping[Block, str], machine: dict[str, str]) -> str:
    """Return the page of figures with new texts for some blocks, which a machine has measured."""
    newest = paragraph(f"{_MEASURED}{sentence(machine)}; {versions(machine)}.")
    listed = MACHINE.read(page)
    old = listed.split("\n\n") if listed else [""]
    full = {_short(setup): setup for setup in old[1:]} | {"": old[0]}
    figures: dict[Block, tuple[str, str]] = {}
    for block in _blocks(page):
        text, note = _without_note(block.read(page) or "")
        if block in texts:
            figures[block] = texts[block], newest
        elif text:
            figures[block] = text, full.get(note, note)

    notes: dict[str, str] = {}  # for each setup in the list, what its blocks say instead
    if listed is not None:
        setups = dict.fromkeys([newest, *(setup for _, setup in figures.values() if setup)])
        releases = Counter(map(_short, setups))
        notes = {setup: _short(setup) for setup in setups if releases[_short(setup)] == 1}
        notes[newest] = ""
        page = MACHINE.write(page, "\n\n".join(setup for setup in setups if setup in notes))
    for block, (text, setup) in figures.items():
        page = block.write(page, f"{text}\n\n{notes.get(setup, setup)}".strip())
    return page


def outdated(page: str) -> list[str]:
    """Return the names of the blocks that are empty, or not from the page's newest setup."""
    names = []
    for block in _blocks(page):
        text, note = _without_note(block.read(page) or "")
        if not text or (note and MACHINE.read(page) is not None):
            name = block.begin.removeprefix("<!-- ").removeprefix("workload: ")
            names.append(re.split(r":| -->", name)[0])
    return names


def _blocks(page: str) -> list[Block]:
    return [Block(line[0], f"<!-- end of {line[1]} -->\n") for line in _FIGURES.finditer(page)]


def _short(setup: str) -> str:
    """Return the note that refers to a setup in the page's list by its release."""
    release = re.search(r";\s+paxoskv\s+([^\s,]*[^\s,.])", setup)
    return f"{_MEASURED}release {release[1]}." if release else setup


def _without_note(text: str) -> tuple[str, str]:
    """Split the text of a block into its figures, and the note that says where they are from."""
    figures, found, rest = text.partition(f"\n\n{_MEASURED}")
    return figures, f"{found}{rest}".strip()
