"""``python -m bench add``: the duel for a counter, with one caller in each process and with many.

paxoskv's callers use ``add``. Each of etcd's runs a compare-and-set loop, as etcd has no such call.
A total counts as a version does in the other duels: the run fails if two callers got the same one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import click

from bench.duel.command import explained
from bench.duel.measure import measure
from bench.duel.options import MAX_PROPOSERS, MAX_SECONDS, number
from bench.duel.proposer import ADD
from bench.duel.results import ETCD, Plan, Result, other_cpu_percent
from bench.harness.progress import say
from bench.harness.running import run_until_signal
from bench.report import Column, head, pages, row, with_range
from bench.report.machine import describe
from bench.report.provenance import MIN_RUNS, command_line
from bench.systems.etcd import Etcd

CALLERS: Final = 1, 64
"""How many callers each process has."""

_COLUMNS: Final = (
    Column("decisions_per_second", "additions/s"),
    Column("rounds_per_second", "rounds/s"),
    Column("median_ms", "median ms", 1),
    Column("p99_ms", "p99 ms", 1),
)


@click.command()
@click.option(
    "--processes",
    type=click.IntRange(1, MAX_PROPOSERS),
    default=4,
    show_default=True,
    help="How many processes compete, each with a client of its own.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0.01, MAX_SECONDS),
    default=3.0,
    show_default=True,
    callback=number,
    help="How long each line of the table is measured.",
)
@click.option(
    "--docs", is_flag=True, help=f"Write the medians of {MIN_RUNS} runs to bench/results/add.md."
)
def add(processes: int, seconds: float, docs: bool) -> None:
    """Measure one counter under contention: `add`, and etcd's compare-and-set loop."""
    missing = Etcd().missing()
    if docs and missing:
        raise click.ClickException(missing)
    if missing:
        say(missing)
    strategies, runs = [ADD] if missing else [ADD, ETCD], MIN_RUNS if docs else 1
    results: dict[int, list[Result]] = {callers: [] for callers in CALLERS}

    async def run() -> None:
        for callers, own in results.items():
            plan = Plan(
                [processes], strategies, 3, seconds, 1, 0, repetitions=runs, callers=callers
            )
            await measure(plan, own.append)

    with explained():
        run_until_signal(run)
    click.echo(table(results))
    if docs:
        others = other_cpu_percent([each for own in results.values() for each in own])
        text = pages.section(table(results), describe(), command_line(), runs, others)
        pages.write_report("add", text)


def table(results: Mapping[int, Sequence[Result]]) -> str:
    """Return the results for each number of callers, with two significant digits."""

    def cell(result: Result, column: Column) -> str:
        values = [getattr(run, column.field) for run in result.runs]
        return "-" if None in values else with_range(values, column.digits + 1)

    lines = head(["strategy", "processes", "callers in each", *(each.heading for each in _COLUMNS)])
    for callers, own in results.items():
        for each in own:
            figures = [cell(each, column) for column in _COLUMNS]
            lines.append(row([each.strategy, str(each.proposers), str(callers), *figures]))
    return "\n".join(lines)
