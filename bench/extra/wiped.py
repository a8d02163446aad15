"""``python -m bench wiped``: the replacement of a member, with up to a million keys."""

from __future__ import annotations

from functools import partial

import click

from bench.harness.progress import say
from bench.harness.running import run_measurement
from bench.report import Cell, head, middle, pages, provenance, row, with_spread
from bench.report.machine import describe
from bench.systems.etcd import aetcd_missing, servers_missing
from bench.workloads.wiped import Samples, measure


def table(samples: Samples, cell: Cell = middle) -> str:
    """Return the medians, or other cells. A ratio is the median of the ratios within each run."""
    lines = head(["seconds until it", *next(iter(samples.values())), "ratio"])
    for keys, systems in samples.items():
        for index, what in enumerate(("votes", "is ready")):
            ours, theirs = ([times[index] for times in runs] for runs in systems.values())
            ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
            lines.append(row([f"{what}, {keys:,} keys", *map(cell, (ours, theirs, ratios))]))
    return "\n".join(lines)


@click.command(context_settings={"show_default": True})
@click.option(
    "--keys",
    type=click.IntRange(min=1),
    multiple=True,
    default=(100_000, 1_000_000),
    help="A number of keys; may be given several times.",
)
@click.option("--versions", type=click.IntRange(min=1), default=1, help="Versions of each key.")
@click.option(
    "--runs", type=click.IntRange(min=1), default=provenance.MIN_RUNS, help="Runs at each size."
)
@click.option(
    "--beside",
    metavar="PYTHON",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    help="Compare with the release of paxoskv that this interpreter has, instead of etcd.",
)
@click.option("--docs", is_flag=True, help="Also write the table into bench/results/wiped.md.")
def wiped(keys: tuple[int, ...], versions: int, runs: int, beside: str | None, docs: bool) -> None:
    """Measure how soon a wiped member votes and is ready, under writes, beside etcd."""
    if docs and beside:
        raise click.UsageError("--docs publishes the comparison with etcd; leave out --beside")
    if docs and runs < provenance.MIN_RUNS:
        say(f"warning: a published figure needs {provenance.MIN_RUNS} runs")
    if not beside and (missing := servers_missing() or aetcd_missing()):
        raise click.ClickException(missing)
    samples = run_measurement(partial(measure, sorted({*keys}), versions, runs, beside))
    text = with_spread(partial(table, samples), runs)
    click.echo(text)
    if docs:
        text = pages.section(text, describe(), provenance.command_line(), runs)
        pages.write_report("wiped", text)
