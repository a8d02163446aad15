"""The comparisons of each workload as Markdown, with their origin."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from bench.report import Record
from bench.report.machine import sentence
from bench.report.pages import section
from bench.report.summary import table

from .results import Measurement
from .sections import SECTIONS
from .tables import plain_table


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
        for workload, each in SECTIONS.items()
        for title, lines in each.tables.items()
    ]
    text = sentence(machine)
    if (others := _others(records)) is not None:
        text += f"; other processes used {others:.0f} % of the CPUs"
    return "\n\n".join(filter(None, [*tables, text]))
