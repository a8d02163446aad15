"""``python -m bench duels``: the runs of ``duel`` whose figures are published."""

from __future__ import annotations

from typing import Final

import click

from ..harness.progress import say
from ..report.provenance import MIN_RUNS, PROGRAM
from .command import MAX_SECONDS, number

_LOOPS: Final = "queued,set,set-exclusive,get-set,get-set-exclusive"

RUNS: Final = {
    f"--proposers 1,4,16 --strategy naive,backoff,fast,{_LOOPS},queued-set,etcd": 2,
    f"--proposers 16 --strategy {_LOOPS},etcd --delay 20": 8,
    "--proposers 16 --strategy queued,set,etcd --delay 40 --far 4": 7,
}
"""The options of each run, and its seconds. With a delay, all proposers need longer to win."""


@click.command()
@click.option(
    "--seconds",
    type=click.FloatRange(0.01, MAX_SECONDS),
    callback=number,
    metavar="S",
    help="Measure every line this long, for a trial.",
)
@click.option("--docs", is_flag=True, help=f"Publish the medians of {MIN_RUNS} runs: 8 minutes.")
@click.pass_context
def duels(context: click.Context, seconds: float | None, docs: bool) -> None:
    """Run the published duels beside etcd: on loopback, with --delay, and with --far."""
    bench = context.find_root().command
    for options, usual in RUNS.items():
        line = f"duel {options} --seconds {seconds or usual:g}{' --docs' * docs}"
        say(f"{PROGRAM} {line}")
        # Each run is a command of its own, so that its table names the command that repeats it.
        bench.main(line.split(), PROGRAM, standalone_mode=False)
