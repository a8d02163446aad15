"""What ``--docs`` writes: a section of the page of figures, its plot, and a table in the README."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from textwrap import fill
from typing import Final

from ..report.machine import sentence, versions
from ..report.pages import DUEL_BEGIN, DUEL_END, WIDTH, split_duel
from . import table
from .measure import ETCD, DuelError, Plan, Result, other_cpu_percent
from .plot import plot

_PAGE: Final = "docs/figures.md"
_PICTURE: Final = "pictures/rounds.svg"

_SHORT: Final = ("rounds_per_second", "decisions_per_second", "rounds_per_decision", "fairness")
"""The figures that the README shows, for the highest number of proposers."""


def check(root: Path) -> None:
    """Raise :class:`DuelError` unless the page of figures has a place for the duel."""
    if split_duel((root / _PAGE).read_text(encoding="utf-8")) is None:
        raise DuelError(f"{_PAGE} needs these two lines:\n{DUEL_BEGIN}{DUEL_END}".strip())


def updated(
    root: Path, machine: dict[str, str], plan: Plan, results: Sequence[Result]
) -> dict[Path, str]:
    """Return the new text of each file. The README is left out if it has no place for the duel."""
    setting = table.setting(results[0])
    used = {name: machine[name] for name in ("paxoskv", "trio", ETCD)}
    if ETCD not in plan.strategies:
        del used[ETCD]
    measured = (
        f"Measured with {setting}, for {plan.seconds:g} s a line. {sentence(machine)}; "
        f"{versions(used)}. Other processes used {other_cpu_percent(results):.0f} % of the CPUs."
    )
    picture = f"![Rounds, decisions and fairness by the number of proposers]({_PICTURE})"
    most = max(plan.proposers)
    summary = f"{most} proposers, {setting}, {machine['cores']} cores ([all figures]({_PAGE})):"
    columns = [column for column in table.COLUMNS if column.field in _SHORT]
    short = table.table([each for each in results if each.proposers == most], columns)
    sections = {
        root / _PAGE: [table.table(results), picture, fill(measured, WIDTH)],
        root / "README.md": [fill(summary, WIDTH), short],
    }
    files = {(root / _PAGE).parent / _PICTURE: plot(results)}
    for path, paragraphs in sections.items():
        if parts := split_duel(path.read_text(encoding="utf-8")):
            before, _, after = parts
            section = "\n\n".join(paragraphs)
            files[path] = f"{before}{DUEL_BEGIN}\n{section}\n\n{DUEL_END}{after}"
    return files
