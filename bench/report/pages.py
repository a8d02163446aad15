"""Writes results into docs/figures.md and the README. Figures without a new result are kept."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from textwrap import fill
from typing import Final

from . import COLUMNS, OURS, Record, by_workload, label, plain_table, row
from .machine import sentence, versions
from .sections import HEADLINES, SECTIONS, Section
from .summary import PEER, heading, table

ROOT: Final = Path(__file__).parents[2]
"""Where the README and `docs/` are."""

BEGIN: Final = "<!-- figures: written by `python -m bench readme` -->\n"
END: Final = "<!-- end of figures -->\n"
"""The figures of the README are between these two lines."""

DUEL_BEGIN: Final = "<!-- duel: written by `python -m bench duel --docs` -->\n"
DUEL_END: Final = "<!-- end of duel -->\n"
"""The figures of the duel are between these two lines, on both pages."""

SECTION_BEGIN: Final = "<!-- workload: {} -->\n"
SECTION_END: Final = "<!-- end of workload -->\n"
"""The section of a workload is between these two lines."""

WIDTH: Final = 100
"""The length of a line of text."""

_TOP: Final = """\
# Figures

<!-- Written by `python -m bench readme`. The text is in bench/report/. -->

Three members and their clients share one machine. Values have 100 bytes, and a write counts once it
is on the disks of a majority. A key is *cached* if the client knows its latest value: a `get` still
asks a quorum, but the replies need not carry the value. `set` is compared with etcd's put.

Each section is a separate run and names its machine, so compare figures only within a section.
[bench/README.md](../bench/README.md) describes the method, and what is not measured.

## Duelling proposers

Proposer processes compete for the next version of one key. A *round* is one fan-out to the
acceptors, or one compare-and-set request to etcd; a *decision* is a version that is chosen.
`python -m bench duel` measures this in about a minute; the strategies and the columns are defined
in [bench/README.md](../bench/README.md#the-duel).
"""


def _split(page: str, begin: str, end: str) -> tuple[str, str, str] | None:
    before, _, rest = page.partition(begin)
    between, found, after = rest.partition(end)
    return (before, between, after) if found else None


def split_duel(page: str) -> tuple[str, str, str] | None:
    """Return the text before, between and after the duel's two lines; None: they are not there."""
    return _split(page, DUEL_BEGIN, DUEL_END)


def _fill(text: str) -> str:
    return fill(text, WIDTH, break_long_words=False, break_on_hyphens=False)


def figures(machine: dict[str, str], records: Sequence[Record], old: str) -> str:
    """Return the page of figures. A workload without records keeps its section of the old page."""
    _, duel, _ = split_duel(old) or ("", "", "")
    parts = [_TOP, f"{DUEL_BEGIN}{duel}{DUEL_END}"]
    measured = by_workload(records)
    for workload in {**SECTIONS, **COLUMNS}:
        begin = SECTION_BEGIN.format(workload)
        _, text, _ = _split(old, begin, SECTION_END) or ("", "", "")
        if workload in measured:
            text = f"\n{_section(workload, machine, measured[workload])}\n\n"
        if text:
            parts.append(f"{begin}{text}{SECTION_END}")
    return "\n".join(parts)


def _section(workload: str, machine: dict[str, str], records: Sequence[Record]) -> str:
    section = SECTIONS.get(workload, Section(workload.capitalize()))
    tables = [table(title, records, lines) for title, lines in section.tables.items()]
    paragraphs = [
        f"## {section.title}",
        _fill(section.text.format_map(records[0])),
        *(tables or [plain_table(workload, records)]),
        *map(_fill, section.after.split("\n\n")),
        _fill(_provenance(workload, machine, records)),
    ]
    return "\n\n".join(filter(None, paragraphs))


def _provenance(workload: str, machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return the command, the number of runs, the machine, and how busy it was otherwise."""
    runs = Counter((label(each), each.get("system", OURS)) for each in records)
    fewest = min(runs.values())
    systems = {system.lower() for _, system in runs}
    used = systems | {"trio"} | ({"kazoo"} if "zookeeper" in systems else set())
    text = (
        f"`python -m bench full --only {workload}`, "
        f"{'one run' if fewest == 1 else f'median of {fewest} runs'}. {sentence(machine)}; "
        f"{versions({name: found for name, found in machine.items() if name in used})}."
    )
    if others := [record["others"] for record in records if "others" in record]:
        text += f" Other processes used {max(median(others), 0):.0f} % of the CPUs."
    return text


def comparisons(machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return all comparisons for which there are records, and the machine."""
    tables = [
        table(f"{workload}: {title}", records, lines)
        for workload, section in SECTIONS.items()
        for title, lines in section.tables.items()
    ]
    text = sentence(machine)
    if others := [record["others"] for record in records if "others" in record]:
        text += f"; other processes used {median(others):.0f} % of the CPUs"
    return "\n\n".join(filter(None, [*tables, text]))


def with_headlines(readme: str, machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return the README with new figures. A row without records is kept as it is.

    Raises:
        ValueError: the README has no place for them.
    """
    parts = _split(readme, BEGIN, END)
    if parts is None:
        raise ValueError(f"the README needs these two lines:\n{BEGIN}{END}".strip())
    before, old, after = parts
    paragraphs = [
        _fill(
            f"Beside {PEER}: three members and their clients on one machine with "
            f"{machine['cores']} cores, values of 100 bytes, synced to disk. "
            "Latencies are medians ([all figures](docs/figures.md))."
        )
    ]
    for title, lines in HEADLINES.items():
        if rows := [text for line in lines if (text := line.row(records) or _kept(line.name, old))]:
            paragraphs.append("\n".join([*heading(title), *rows]))
    text = "\n\n".join(paragraphs)
    return f"{before}{BEGIN}\n{text}\n\n{END}{after}"


def _kept(name: str, old: str) -> str:
    """Return the row with this label in an old table; "" if there is none."""
    return next((text for text in old.splitlines() if text.startswith(row([name]))), "")
