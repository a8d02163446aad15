"""All figures of each workload, as tables."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from bench import report
from bench.report import COSTS, ERRORS, MEDIAN, OTHERS, P99, RATE, Column, Record, head, label, row

from .results import by_workload

COLUMNS: Final[dict[str, tuple[Column, ...]]] = {
    **report.COLUMNS,
    "wrappers": (
        COSTS[0],
        # A median of differences need not be the difference of the medians beside it.
        Column("more", "more than on trio, µs"),
    ),
    "stored": (
        Column("cpu", "CPU time of client and members, µs/key"),
        Column("rate", "keys/s"),
        *COSTS,
    ),
    "stalls": (
        Column("longest", "maximum, ms"),
        MEDIAN,
        P99,
        Column("p999", "p99.9, ms", 2),
        RATE,
        OTHERS,
        ERRORS,
    ),
    "jobs": (
        Column("scan", "scan, ms", 2),
        Column("watch", "start of a watch, ms", 2),
        Column("rate", "jobs/s"),
    ),
    "fill": (
        Column("rate", "throughput, keys/s"),
        Column("busy", "busy afterwards, s", 1),
        Column("cpu", "members' CPU time afterwards, s", 1),
        Column("members", "members' CPU time while filling, µs/key"),
    ),
    "restart": (
        Column("busy", "nothing missed: busy, s", 1),
        Column("cpu", "nothing missed: CPU time, s", 1),
        Column("missed", "writes missed"),
        Column("caught_up", "writes missed: caught up after, s", 1),
        Column("missed_busy", "writes missed: busy, s", 1),
        Column("missed_cpu", "writes missed: CPU time, s", 1),
        Column("start", "start until listening, s", 2),
        Column("before", "throughput before a restart, writes/s"),
        Column("after", "throughput after it, writes/s"),
        Column("percent", "after against before, %"),
        Column("comparing", "throughput during a full comparison, writes/s"),
        Column("comparing_percent", "during against before, %"),
        Column("idle", "CPU use of the idle cluster, cores", 3),
    ),
    "growth": (
        Column("written", "new keys, keys/s"),
        Column("first", "first reads, keys/s"),
        Column("uncached", "first reads without the page cache, keys/s"),
        Column("scanned", "scan, keys/s"),
        Column("caught_up", "catch-up, missed keys/s"),
        Column("start", "start after kill -9, s", 2),
        Column("disk", "disk, bytes/key"),
        Column("on_disk", "disk of a member, MiB"),
        Column("memory", "memory, bytes/key"),
        Column("in_memory", "memory of a member, MiB"),
        Column("peak", "peak memory of a member, MiB"),
        Column("processor", "CPU time of new keys, µs/key"),
    ),
    "members": (
        Column("copy", "copy, s"),
        Column("change", "reconfiguration, s", 2),
        Column("before", "puts/s before"),
        Column("during", "puts/s during the copy"),
        Column("gap", "longest gap during the copy, ms"),
        Column("later_gap", "longest gap from the reconfiguration on, ms"),
    ),
    "backup": (
        Column("backup", "backup, s", 1),
        Column("restore", "restore, s", 1),
        Column("rescue", "backup --from, s", 1),
        Column("backup_peak", "backup: peak memory, MiB"),
        Column("restore_peak", "restore: peak memory, MiB"),
        Column("rescue_peak", "backup --from: peak memory, MiB"),
        Column("backup_cpu", "backup: CPU time, s", 1),
        Column("serving", "backup: members' CPU time, s", 1),
        Column("restore_cpu", "restore: CPU time, s", 1),
        Column("rescue_cpu", "backup --from: CPU time, s", 1),
        Column("file", "file, MiB"),
    ),
}
"""The figures of each workload. The first two are shown as progress."""

TRANSPOSED: Final = "fill", "restart", "growth", "members", "backup"
"""The workloads whose table has a column for each size: they have many figures."""


def tables(records: Iterable[Record]) -> str:
    """Return a Markdown table for each workload, with all its figures."""
    return "\n".join(
        f"## {workload}\n\n{_table(workload, own)}\n"
        for workload, own in by_workload(records).items()
    )


def _table(workload: str, records: Sequence[Record]) -> str:
    """Return the medians of the repetitions of a workload, and the range of its first figure."""
    if workload in TRANSPOSED:
        return plain_table(workload, records)
    first, *others = COLUMNS[workload]
    rows: dict[tuple[str, str], list[Record]] = defaultdict(list)
    for record in records:
        rows[label(record), record["system"]].append(record)
    headings = [column.heading for column in others]
    lines = head(["", "system", first.heading, "from … to", *headings], texts=2)
    for (name, system), own in rows.items():
        values = [record[first.field] for record in own]
        spread = f"{first.show(min(values))} … {first.show(max(values))}"
        medians = [column.cell(own) for column in others]
        lines.append(row([name, system, first.cell(own), spread, *medians]))
    return "\n".join(lines)


def plain_table(workload: str, records: Sequence[Record]) -> str:
    """Return the medians of a workload that is measured only for paxoskv."""
    columns = COLUMNS[workload]
    cases: dict[str, list[Record]] = defaultdict(list)
    for record in records:
        cases[label(record)].append(record)
    if workload not in TRANSPOSED:
        lines = head(["", *(column.heading for column in columns)])
        for name, own in cases.items():
            lines.append(row([name, *(each.cell(own) for each in columns)]))
        return "\n".join(lines)
    lines = head(["", *cases])
    has_factors = workload == "growth" and len(cases) > 1
    for column in columns:
        cells = [column.cell(own) for own in cases.values()]
        if has_factors:
            values = [column.median(own) or 0.0 for own in cases.values()]
            for index, (before, value) in enumerate(pairwise(values), 1):
                cells[index] += _factor(column.heading, before, value)
        lines.append(row([column.heading, *cells]))
    if has_factors:
        lines += "", "In parentheses: the time or space per key, relative to the previous column."
    return "\n".join(lines)


def _factor(heading: str, before: float, value: float) -> str:
    """Return the time or space per key relative to an earlier value, in parentheses."""
    if heading.endswith("keys/s"):
        return f" ({before / value:.1f}x)"
    if heading.endswith("/key") and before > 0:
        return f" ({value / before:.1f}x)"
    return ""
