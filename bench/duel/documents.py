"""What ``--docs`` writes: a table in the page of figures, and for loopback a plot and summary."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from ..report.blocks import Block, paragraph, with_figures
from ..report.pages import PAGE
from ..report.provenance import source
from . import table
from .measure import DuelError, Plan, Result, other_cpu_percent
from .plot import plot

LOOPBACK, DELAYED, MIXED = (
    Block(f"<!-- {name}: written by `python -m bench duel --docs` -->\n", "<!-- end of duel -->\n")
    for name in ("duel", "duel with --delay", "duel with --far")
)
"""The three places of the duel in the page of figures. The README may have the first."""

_PICTURE: Final = "pictures/rounds.svg"

_SHORT: Final = ("rounds_per_second", "decisions_per_second", "rounds_per_decision", "fairness")
"""The figures that the README shows."""


def _place(plan: Plan) -> Block:
    if not plan.delay_ms:
        return LOOPBACK
    return DELAYED if plan.far is None else MIXED


def check(root: Path, plan: Plan) -> None:
    """Raise :class:`DuelError` unless the page of figures has a place for this duel."""
    if _place(plan).read((root / PAGE).read_text(encoding="utf-8")) is None:
        raise DuelError(_place(plan).missing(PAGE))


def updated(
    root: Path, machine: dict[str, str], command: str, plan: Plan, results: Sequence[Result]
) -> dict[Path, str]:
    """Return the new text of each file. The README is left out if it has no place for the duel.

    The tables have the highest number of proposers; only the plot has all.
    """
    page, front, place = root / PAGE, root / "README.md", _place(plan)
    setting = table.setting(results[0])
    files = {}
    most = max(plan.proposers)
    contended = [each for each in results if each.proposers == most]
    columns = [column for column in table.COLUMNS if column.published]
    paragraphs = [f"{setting.capitalize()}:", table.published(contended, columns)]
    if place is LOOPBACK:
        files[page.parent / _PICTURE] = plot(results)
        paragraphs.append(
            f"![Rounds, decisions and fairness by the number of proposers]({_PICTURE})"
        )
    paragraphs.append(paragraph(source(command, plan.repetitions, other_cpu_percent(results))))
    texts = {place: "\n\n".join(paragraphs)}
    files[page] = with_figures(page.read_text(encoding="utf-8"), texts, machine)
    readme = front.read_text(encoding="utf-8")
    if place.read(readme) is not None:
        summary = f"{most} proposers, {setting}, {machine['cores']} cores ([all figures]({PAGE})):"
        columns = [column for column in table.COLUMNS if column.field in _SHORT]
        short = table.published(contended, columns)
        files[front] = place.write(readme, f"{paragraph(summary)}\n\n{short}")
    return files
