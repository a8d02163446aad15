"""Results as Markdown: for the terminal, and as reports in ``bench/results``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from statistics import median
from textwrap import fill
from typing import Final

from bench import report
from bench.harness.progress import say

from . import Record, plain_table
from .machine import sentence, versions
from .provenance import Measurement, source
from .sections import SECTIONS
from .summary import table

WIDTH: Final = 100
"""The length of a line of text."""


def paragraph(text: str) -> str:
    """Return a text as wrapped lines. What is in backticks stays on one line, to be copied."""
    joined = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), text)
    return fill(joined, WIDTH, break_long_words=False, break_on_hyphens=False).replace("\0", " ")


def measured_on(machine: dict[str, str]) -> str:
    """Return the paragraph that names a machine and its software."""
    return paragraph(f"Measured on {sentence(machine)}; {versions(machine)}.")


def section(
    text: str, machine: dict[str, str], command: str, runs: int, others: float | None = None
) -> str:
    """Return tables with their origin. ``others`` is the CPU share of other processes, in %."""
    return "\n\n".join([text, paragraph(source(command, runs, others)), measured_on(machine)])


def write_report(name: str, text: str) -> None:
    """Write ``bench/results/NAME.md``."""
    report.RESULTS.mkdir(parents=True, exist_ok=True)
    path = report.RESULTS / f"{name}.md"
    path.write_text(f"{text}\n", encoding="utf-8")
    say(f"wrote {path}")


def workload_section(measured: Measurement) -> str:
    """Return the tables of a workload, with a heading and their origin."""
    name, records = measured.workload, measured.records
    tables = [table(title, records, lines) for title, lines in SECTIONS[name].tables.items()]
    sizes = SECTIONS[name].sizes.format_map(records[0])
    parts = [f"## {name}", sizes, *(tables or [plain_table(name, records)])]
    text = "\n\n".join(filter(None, parts))
    return section(text, measured.machine, measured.command, measured.runs, _others(records))


def _others(records: Sequence[Record]) -> float | None:
    shares = [record["others"] for record in records if "others" in record]
    return median(shares) if shares else None


def comparisons(machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return all comparisons for which there are records, and the machine."""
    tables = [
        table(f"{workload}: {title}", records, lines)
        for workload, section in SECTIONS.items()
        for title, lines in section.tables.items()
    ]
    text = sentence(machine)
    if (others := _others(records)) is not None:
        text += f"; other processes used {others:.0f} % of the CPUs"
    return "\n\n".join(filter(None, [*tables, text]))
