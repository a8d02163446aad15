"""The gateway's figures as a table."""

from __future__ import annotations

from typing import Final

from bench.report import Cell, head, middle, row

from .measure import CONSUL, GATEWAY, Plan, Samples

_ROWS: Final = {
    "PUT rate": "PUT, per second",
    "PUT cpu": "PUT, µs of CPU time in all servers",
    "PUT first": "of that, in the gateway or the leader",
    "GET rate": "consistent GET, per second",
    "GET cpu": "consistent GET, µs of CPU time in all servers",
    "GET first": "of that, in the gateway or the leader",
    "wake": "ms until one change has woken {queries:,} queries",
    "idle": "% of a core in all servers while they wait",
    "idle first": "of that, in the gateway or the leader",
    "idle without": "% of a core in all servers without any query",
}


def table(plan: Plan, samples: Samples, cell: Cell = middle) -> str:
    """Return the medians, or other cells. A ratio is the median of the ratios within each run."""
    systems = [each for each in (GATEWAY, CONSUL) if ("wake", each) in samples]
    ratio = [f"{GATEWAY} / {CONSUL}"] if CONSUL in systems else []
    lines = head(["", *systems, *ratio])
    for figure, label in _ROWS.items():
        columns = [samples[figure, each] for each in systems]
        if ratio:
            columns.append([ours / theirs for ours, theirs in zip(*columns, strict=True) if theirs])
        cells = (cell(values) if values else "" for values in columns)
        lines.append(row([label.format(queries=plan.queries), *cells]))
    return "\n".join(lines)
