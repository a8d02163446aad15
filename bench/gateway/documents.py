"""The gateway's figures as a table, for a terminal or for the page of figures."""

from __future__ import annotations

from statistics import median
from typing import Final

from ..report import head, row, significant
from ..report.blocks import paragraph, with_figures
from ..report.pages import block
from ..report.provenance import source
from .measure import CONNECTIONS, CONSUL, GATEWAY, LISTED, Plan, Samples

PLACE: Final = block("gateway")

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

_DETAILS: Final = "PUT first", "GET first", "idle first"
"""The rows that only a terminal shows."""


def table(plan: Plan, samples: Samples, *, published: bool = False) -> str:
    """Return the medians. A ratio is the median of the ratios within each run."""
    systems = [each for each in (GATEWAY, CONSUL) if ("wake", each) in samples]
    ratio = [f"{GATEWAY} / {CONSUL}"] if CONSUL in systems else []
    lines = head(["", *systems, *ratio])
    for figure, label in _ROWS.items():
        if published and figure in _DETAILS:
            continue
        columns = [samples[figure, each] for each in systems]
        if ratio:
            columns.append([ours / theirs for ours, theirs in zip(*columns, strict=True) if theirs])
        lines.append(row([label.format(queries=plan.queries), *map(_median, columns)]))
    return "\n".join(lines)


def _median(values: list[float]) -> str:
    return significant(median(values)) if values else ""


def with_table(
    page: str, plan: Plan, samples: Samples, machine: dict[str, str], consul_version: str
) -> str:
    """Return the page of figures with a new table in its place for the gateway."""
    sizes = (
        f"wrk writes and reads {plan.keys:,} keys over {CONNECTIONS} connections. The blocking "
        f"queries wait on one prefix of {LISTED} keys. Consul has version {consul_version}."
    )
    said = source("python -m bench gateway --docs", plan.runs, None)
    text = "\n\n".join([paragraph(sizes), table(plan, samples, published=True), paragraph(said)])
    return with_figures(page, {PLACE: text}, machine)
