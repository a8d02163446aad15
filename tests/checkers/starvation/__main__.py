"""``python -m tests.checkers.starvation``: run many mixes, or show one."""

from __future__ import annotations

import logging
import sys
from contextlib import nullcontext

import click

from .bugs import BUGS
from .mixes import KINDS, draw
from .run import Result, check


@click.command()
@click.option("--seeds", type=click.IntRange(1), default=20, help="How many mixes to run.")
@click.option("--first", type=int, default=0, help="The seed of the first.")
@click.option("--seed", type=int, help="Run this one alone, and show each of its writers.")
@click.option("--bug", type=click.Choice([*BUGS]), help="Use the rule of this release.")
def main(seeds: int, first: int, seed: int | None, bug: str | None) -> None:
    """Run random mixes of writers of one key. Exit with 1 if any writer starves."""
    logging.disable()  # each client would report the member that is down
    numbers = range(first, first + seeds) if seed is None else [seed]
    results: list[Result] = []
    failed = []
    for number in numbers:
        mix = draw(number)
        with BUGS[bug]() if bug else nullcontext():
            report = check(mix, number)
        results += report.results
        down = "" if mix.down is None else ", a member is down"
        where = "" if mix.regions is None else f", {mix.members} members in regions"
        disks = f", {len(mix.fsyncs)} with a slow disk" if mix.fsyncs else ""
        click.echo(
            f"seed {number}: {'FAILED' if report.starved else 'ok'}; {len(mix.writers)} writers"
            f"{where}{down}{disks}, a lap of {1000 * mix.lap:.0f} ms; "
            f"at most {max(each.longest for each in report.results):.1f} laps"
        )
        for result in report.results:
            if seed is not None or result.starves or result.unknown:
                click.echo(f"    {result}")
        if seed is not None:
            click.echo(mix.regions or "the members stand side by side")
            for member, seconds in mix.fsyncs.items():
                click.echo(f"an fsync of member {member} takes {1000 * seconds:.1f} ms")
            click.echo(f"trace {report.digest}")
        if report.starved:
            failed.append(number)
    for kind in KINDS:
        if alike := [each for each in results if each.writer.kind == kind]:
            click.echo(
                f"{kind:8} {sum(each.operations for each in alike):6} writes, "
                f"at most {max(each.longest for each in alike):4.1f} laps, "
                f"{sum(each.unknown for each in alike)} with an unknown outcome"
            )
    click.echo(f"{len(failed)} of {len(numbers)} mixes have failed")
    for number in failed:
        click.echo(
            f"again: python -m {__package__} --seed {number}" + (f" --bug {bug}" if bug else "")
        )
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
