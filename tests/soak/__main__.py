"""``python -m tests.soak``: run jobs until the time is up, and list those that failed."""

from __future__ import annotations

import random
import sys

import click
import trio

from .jobs import jobs
from .run import repeat, soak


@click.command()
@click.option(
    "--minutes",
    type=click.FloatRange(0, min_open=True),
    default=20.0,
    show_default=True,
    help="The time limit. The job that is running then is stopped, and does not count.",
)
@click.option("--seed", type=int, help="Draws the seeds of all jobs; else a random one.")
def main(minutes: float, seed: int | None) -> None:
    """Run the checkers with fresh seeds and at full size. Exit with 1 unless all jobs pass."""
    seed = random.randrange(10**9) if seed is None else seed
    click.echo(f"soak test of {minutes:g} minutes, --seed {seed}")
    passed, failed = trio.run(soak, jobs(seed), 60 * minutes, click.echo)
    click.echo(f"{len(passed)} passed, {len(failed)} failed")
    for job in failed:
        click.echo(f"to repeat: {repeat(job)}")
    if not passed and not failed:
        raise click.ClickException("no job has finished: allow more --minutes")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
