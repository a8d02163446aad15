"""Results as JSON, as lines of progress, and as tables."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple, TypeAlias

from .machine import sentence

Record: TypeAlias = dict[str, Any]

RESULTS: Final = Path(__file__).parent / "results"
"""Where results go. Git ignores it."""

OURS: Final = "paxoskv"
"""The system of records that name none."""

VARIANTS: Final = {
    "client": "{}",
    "delay_ms": "{} ms delay",
    "tls": "TLS",
    "down": "one member down",
    "hold_ms": "held for {} ms",
}
"""The fields that a record has only if it departs from the default, and their labels."""


class Column(NamedTuple):
    """A number of a record, as a column of a table."""

    field: str
    heading: str
    digits: int = 0

    def show(self, value: float) -> str:
        """Return a value as text."""
        return f"{value:,.{self.digits}f}"


RATE: Final = Column("rate", "calls/s")
MEDIAN: Final = Column("median", "median, ms", 2)
P99: Final = Column("p99", "99 %, ms", 2)
COSTS: Final = Column("clients", "client, µs"), Column("members", "members, µs")
OTHERS: Final = Column("others", "others, %")
ERRORS: Final = Column("errors", "errors")
FAIRNESS: Final = Column("fairness", "fairness", 2)

COLUMNS: Final[dict[str, tuple[Column, ...]]] = {
    "calls": (RATE, MEDIAN, P99, *COSTS, OTHERS, ERRORS),
    "duel": (RATE, FAIRNESS, MEDIAN, P99, *COSTS, OTHERS, ERRORS),
    "lock": (MEDIAN, P99, FAIRNESS, *COSTS, OTHERS),
    **dict.fromkeys(
        ("processes", "distance", "tls", "degraded"), (RATE, MEDIAN, P99, *COSTS, OTHERS, ERRORS)
    ),
    "doors": (COSTS[0], Column("more", "more than on trio, µs")),
    "members": (
        Column("copy", "copy, s"),
        Column("change", "change, s", 2),
        Column("before", "puts/s before"),
        Column("during", "puts/s during the copy"),
        Column("gap", "longest gap then, ms"),
        Column("later_gap", "in the change and after it, ms"),
    ),
    "failover": (
        Column("gap", "longest gap, ms"),
        Column("wait", "longest wait of a caller, ms"),
        Column("before", "calls/s before"),
        Column("after", "calls/s in the end"),
        ERRORS,
    ),
    "stalls": (
        Column("longest", "longest, ms"),
        MEDIAN,
        P99,
        Column("p999", "99.9 %, ms", 2),
        RATE,
        OTHERS,
        ERRORS,
    ),
}
"""The columns of the table of each workload but `growth`. The first has a spread."""

GROWTH: Final = (
    Column("written", "new keys, keys/s"),
    Column("first", "first reads, keys/s"),
    Column("uncached", "the same without the system's cache, keys/s"),
    Column("scanned", "scan, keys/s"),
    Column("caught_up", "catching up, missed keys/s"),
    Column("started", "start after a kill -9, keys/s"),
    Column("start", "the same, s", 2),
    Column("disk", "disk, bytes/key"),
    Column("on_disk", "disk of a member, MiB"),
    Column("memory", "memory, bytes/key"),
    Column("in_memory", "memory of a member, MiB"),
    Column("peak", "the most that one ever had, MiB"),
    Column("processor", "processor time of new keys, µs/key"),
)
"""The rows of the table of `growth`."""


def new_result(results: Path) -> Path:
    """Return where to save a new result in a directory. Later ones sort after earlier ones."""
    results.mkdir(exist_ok=True, parents=True)
    return results / time.strftime("%Y%m%d-%H%M%S.json")


def save(path: Path, machine: dict[str, str], records: Sequence[Record]) -> None:
    """Write a result to a file, which never has only a part of it."""
    new = path.with_suffix(".new")
    new.write_text(json.dumps({"machine": machine, "records": list(records)}))
    new.replace(path)


def load(path: Path) -> tuple[dict[str, str], list[Record]]:
    """Return the machine and the records of a result."""
    result = json.loads(path.read_text())
    return result["machine"], result["records"]


def combine(paths: Iterable[Path]) -> tuple[dict[str, str], list[Record], dict[str, Path]]:
    """Put results together: each workload is taken from the last one that has it.

    Returns:
        The machine, the records, and the result from which each workload is.

    Raises:
        ValueError: these are of different machines.
    """
    results = {path: load(path) for path in paths}
    sources = {each["workload"]: path for path, (_, own) in results.items() for each in own}
    machine: dict[str, str] = {}
    records = []
    for workload, path in sources.items():
        its, own = results[path]
        if machine and sentence(its) != sentence(machine):
            raise ValueError(f"{path} is of {sentence(its)}, and others are of {sentence(machine)}")
        machine |= its
        records += [record for record in own if record["workload"] == workload]
    return machine, records, sources


def what(record: Record) -> str:
    """Return what a record is about, without the system."""
    match record["workload"]:
        case "growth" | "members":
            return f"{record['keys']:,} keys"
        case "failover":
            keys = "one key" if record["operation"] == "duel" else "own keys"
            return f"{record['event']} {record['member']}, {keys}"
    callers = record["callers"]
    words = [record["operation"], "one caller" if callers == 1 else f"{callers} callers"]
    words += [text.format(record[name]) for name, text in VARIANTS.items() if name in record]
    return ", ".join(words)


def line(record: Record) -> str:
    """Return a record as a line of progress."""
    workload = record["workload"]
    columns = GROWTH if workload == "growth" else COLUMNS[workload]
    numbers = [f"{column.heading} {column.show(record[column.field])}" for column in columns[:2]]
    if record.get("errors"):
        numbers.append(f"{record['errors']} errors")
    return f"{workload:10}{record.get('system', OURS):10}{what(record):32} {'; '.join(numbers)}"


def tables(records: Iterable[Record]) -> str:
    """Return a Markdown table for each workload."""
    found: dict[str, list[Record]] = defaultdict(list)
    for record in records:
        found[record["workload"]].append(record)
    return "\n".join(
        f"## {workload}\n\n{_table(workload, own)}\n" for workload, own in found.items()
    )


def _table(workload: str, records: Sequence[Record]) -> str:
    """Return the table of a workload: the medians of the repetitions."""
    if workload == "growth":
        return growth_table(records)
    first, *others = COLUMNS[workload]
    rows: dict[tuple[str, str], list[Record]] = defaultdict(list)
    for record in records:
        rows[what(record), record["system"]].append(record)
    headings = [column.heading for column in others]
    lines = head(["", "system", first.heading, "from … to", *headings], texts=2)
    for (name, system), own in rows.items():
        values = [record[first.field] for record in own]
        spread = f"{first.show(min(values))} … {first.show(max(values))}"
        medians = [column.show(median(each[column.field] for each in own)) for column in others]
        lines.append(row([name, system, first.show(median(values)), spread, *medians]))
    return "\n".join(lines)


def growth_table(records: Sequence[Record]) -> str:
    """Return the table of `growth`, with a column for each number of keys."""
    lines = head(["", *map(what, records)])
    for column in GROWTH:
        values = [record[column.field] for record in records]
        cells = [column.show(value) for value in values]
        for place, (before, value) in enumerate(pairwise(values), 1):
            cells[place] += _factor(column.heading, before, value)
        lines.append(row([column.heading, *cells]))
    note = "In brackets: by what factor a key takes more time or room than in the column before."
    return "\n".join([*lines, "", note])


def _factor(heading: str, before: float, value: float) -> str:
    """Return by what factor a key takes more time or room than before, in brackets."""
    if heading.endswith("keys/s"):
        return f" ({before / value:.2f} x)"
    if heading.endswith("/key") and before > 0:
        return f" ({value / before:.2f} x)"
    return ""


def head(headings: Sequence[str], texts: int = 1) -> list[str]:
    """Return the head of a Markdown table, whose first columns are texts and the others numbers."""
    return [row(headings), row(["---"] * texts + ["---:"] * (len(headings) - texts))]


def row(cells: Iterable[str]) -> str:
    """Return a row of a Markdown table."""
    return f"| {' | '.join(cells)} |"
