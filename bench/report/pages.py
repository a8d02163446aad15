"""Writes results into docs/figures.md and the README. Figures without a new result are kept."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Final

from . import Record, plain_table, row
from .blocks import Block, paragraph, with_figures
from .machine import sentence
from .provenance import Measurement, source
from .sections import HEADLINES, SECTIONS
from .summary import PEER, heading, table

ROOT: Final = Path(__file__).parents[2]
"""Where the README and `docs/` are."""

PAGE: Final = "docs/figures.md"

README: Final = Block(
    "<!-- figures: written by `python -m bench readme` -->\n", "<!-- end of figures -->\n"
)
"""The headline figures of the README."""

_RANGES: Final = "`python -m bench headlines`"


def block(workload: str) -> Block:
    """Return the place of a workload in the page of figures."""
    return Block(f"<!-- workload: {workload} -->\n", "<!-- end of workload -->\n")


def figures(measurements: Sequence[Measurement], page: str) -> str:
    """Return the page of figures with new ones. A workload without a place is appended."""
    for each in measurements:
        if text := _figures(each):
            place = block(each.workload)
            if place.read(page) is None:
                page += f"\n## {each.workload.capitalize()}\n\n{place.begin}{place.end}"
            page = with_figures(page, {place: text}, each.machine)
    return page


def _figures(measurement: Measurement) -> str:
    """Return the tables of a workload and their source; "" if nothing of it is published."""
    section, records = SECTIONS[measurement.workload], measurement.records
    tables = [
        table(title, records, [line for line in lines if line.published])
        for title, lines in section.tables.items()
    ] or [plain_table(measurement.workload, records, published=True)]
    if not any(tables):
        return ""
    said = source(measurement.command, measurement.runs, _others(records))
    sizes = section.sizes.format_map(records[0])
    return "\n\n".join(filter(None, [sizes, *tables, paragraph(said)]))


def _others(records: Sequence[Record]) -> float | None:
    shares = [record["others"] for record in records if "others" in record]
    return median(shares) if shares else None


def comparisons(machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return all comparisons for which there are records, published or not, and the machine."""
    tables = [
        table(f"{workload}: {title}", records, lines)
        for workload, section in SECTIONS.items()
        for title, lines in section.tables.items()
    ]
    text = sentence(machine)
    if (others := _others(records)) is not None:
        text += f"; other processes used {others:.0f} % of the CPUs"
    return "\n\n".join(filter(None, [*tables, text]))


def with_ranges(readme: str, machine: dict[str, str], runs: Sequence[Sequence[Record]]) -> str:
    """Return the README with the figures of several separate runs.

    Raises:
        ValueError: the README has no place for them, or a run lacks a row.
    """
    _headlines_of(readme)
    method = (
        f"Figures are medians, and ratios are the range over {len(runs)} runs of {_RANGES}, spread "
        f"over at least an hour ([all figures]({PAGE}))."
    )
    tables = [
        "\n".join([*heading(title), *(line.row_of_runs(runs) for line in lines)])
        for title, lines in HEADLINES.items()
    ]
    return README.write(readme, "\n\n".join([_introduction(machine, method), *tables]))


def with_headlines(readme: str, machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return the README with the figures of one run. A row without records is kept as it is.

    One run never replaces the ranges of several.

    Raises:
        ValueError: the README has no place for them.
    """
    old = _headlines_of(readme)
    if _RANGES in old:
        return readme
    method = f"Latencies are medians ([all figures, each with its command]({PAGE}))."
    paragraphs = [_introduction(machine, method)]
    for title, lines in HEADLINES.items():
        if rows := [text for line in lines if (text := line.row(records) or _kept(line.name, old))]:
            paragraphs.append("\n".join([*heading(title), *rows]))
    return README.write(readme, "\n\n".join(paragraphs))


def _headlines_of(readme: str) -> str:
    text = README.read(readme)
    if text is None:
        raise ValueError(README.missing("the README"))
    return text


def _introduction(machine: dict[str, str], method: str) -> str:
    return paragraph(
        f"Beside {PEER}: three members and their clients on one machine with "
        f"{machine['cores']} cores, values of 100 bytes, synced to disk. {method}"
    )


def _kept(name: str, old: str) -> str:
    """Return the row with this label in an old table; "" if there is none."""
    return next((text for text in old.splitlines() if text.startswith(row([name]))), "")
