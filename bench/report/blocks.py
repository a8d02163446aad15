"""The generated blocks of a Markdown page, each between two comments. The rest is written by hand.

The page of figures names its machine once. Only a block that was measured on another machine, or
with other software, names its own.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from textwrap import fill
from typing import Final, NamedTuple

from .machine import sentence, versions

WIDTH: Final = 100
"""The length of a line of text."""

_MEASURED: Final = "Measured on "
"""The beginning of the paragraph that names a machine."""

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
"""Where the page of figures names its machine."""


def paragraph(text: str) -> str:
    """Return a text as wrapped lines. What is in backticks stays on one line, to be copied."""
    joined = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), text)
    return fill(joined, WIDTH, break_long_words=False, break_on_hyphens=False).replace("\0", " ")


def with_figures(page: str, texts: Mapping[Block, str], machine: dict[str, str]) -> str:
    """Return the page of figures with new texts for some blocks, which a machine has measured."""
    new = paragraph(f"{_MEASURED}{sentence(machine)}; {versions(machine)}.")
    old = MACHINE.read(page)
    for block in _blocks(page):
        text, its = _without_machine(block.read(page) or "")
        if block in texts:
            text, its = texts[block], new
        if text:
            its = its or old or ""
            is_named_above = old is not None and its == new
            page = block.write(page, text if is_named_above else f"{text}\n\n{its}".strip())
    return page if old is None else MACHINE.write(page, new)


def outdated(page: str) -> list[str]:
    """Return the names of the blocks that are empty, or not from the page's own machine."""
    names = []
    for block in _blocks(page):
        text, its = _without_machine(block.read(page) or "")
        if not text or (its and MACHINE.read(page) is not None):
            name = block.begin.removeprefix("<!-- ").removeprefix("workload: ")
            names.append(re.split(r":| -->", name)[0])
    return names


def _blocks(page: str) -> list[Block]:
    return [Block(line[0], f"<!-- end of {line[1]} -->\n") for line in _FIGURES.finditer(page)]


def _without_machine(text: str) -> tuple[str, str]:
    """Return the text of a block without the paragraph that names its machine, and that one."""
    figures, found, rest = text.partition(f"\n\n{_MEASURED}")
    return figures, f"{found}{rest}".strip()
