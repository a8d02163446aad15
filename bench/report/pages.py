"""Results as Markdown: paragraphs for the documents, and reports in ``bench/results``."""

from __future__ import annotations

import re
from textwrap import fill
from typing import Final

from bench import report
from bench.harness.progress import say

from .machine import sentence, versions
from .provenance import source

WIDTH: Final = 100
"""The length of a line of text."""


def paragraph(text: str) -> str:
    """Return a text as wrapped lines. What is in backticks stays on one line, to be copied."""
    joined = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), text)
    return fill(joined, WIDTH, break_long_words=False, break_on_hyphens=False).replace("\0", " ")


def measured_on(machine: dict[str, str]) -> str:
    """Return the paragraph that names a machine and its software."""
    return paragraph(f"Measured on {sentence(machine)}; {versions(machine)}.")


def section(text: str, machine: dict[str, str], command: str, runs: int, others: float) -> str:
    """Return a table with its origin. ``others`` is the CPU share of other processes, in %."""
    return "\n\n".join([text, paragraph(source(command, runs, others)), measured_on(machine)])


def write_report(name: str, text: str) -> None:
    """Write ``bench/results/NAME.md``."""
    report.RESULTS.mkdir(parents=True, exist_ok=True)
    path = report.RESULTS / f"{name}.md"
    path.write_text(f"{text}\n", encoding="utf-8")
    say(f"wrote {path}")
