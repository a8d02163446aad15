"""``python -m tests.checkers.starvation``: run many mixes, or show one."""

from __future__ import annotations

import logging
import shlex
import sys
from contextlib import nullcontext

import click

from .bugs import BUGS
from .mixes import KINDS, Mix, draw
from .named import MIXES
from .run import ENOUGH_WRITES, Report, check


@click.command()
@click.option("--seeds", type=click.IntRange(1), default=20, help="How many seeds to run.")
@click.option("--first", type=int, default=0, help="The first of them.")
@click.option("--seed", type=int, help="Run this one alone, and show each writer.")
@click.option("--named", is_flag=True, help="Run each named mix with each seed, not random mixes.")
@click.option("--mix", "only", type=click.Choice([*MIXES]), metavar="NAME", help="Run only this.")
@click.option("--bug", type=click.Choice([*BUGS]), help="Use the rule of this release.")
@click.option("--writes", default=ENOUGH_WRITES, help="A mix may end after so many writes.")
def main(
    seeds: int,
    first: int,
    seed: int | None,
    named: bool,
    only: str | None,
    bug: str | None,
    writes: int,
) -> None:
    """Run mixes of writers of one key. Exit with 1 if any writer starves."""
    logging.disable()  # each client would report the member that is down
    reports: dict[str, Report] = {}  # by the options that repeat the run
    for name in MIXES if named and not only else [only]:
        for number in range(first, first + seeds) if seed is None else [seed]:
            mix = MIXES[name] if name else draw(number)
            options = ["--seed", str(number), "--writes", str(writes)]
            options += ["--mix", name] * bool(name) + ["--bug", bug] * bool(bug)
            try:
                with BUGS[bug]() if bug else nullcontext():
                    report = reports[shlex.join(options)] = check(mix, number, writes)
            except Exception as error:
                error.add_note(f"again: python -m {__package__} {shlex.join(options)}")
                raise
            title = f"{name}, seed {number}" if name else f"seed {number}"
            _show(title, mix, report, in_full=seed is not None)
    results = [each for report in reports.values() for each in report.results]
    for kind in KINDS:
        if alike := [each for each in results if each.writer.kind == kind]:
            click.echo(
                f"{kind:8} {sum(each.operations for each in alike):6} writes, "
                f"at most {max(each.longest for each in alike):4.1f} laps, "
                f"{sum(each.unknown for each in alike)} with an unknown outcome"
            )
    worst = max(reports, key=lambda options: reports[options].longest)
    click.echo(f"the longest wait is {reports[worst].longest:.1f} laps, with {worst}")
    failed = [options for options, report in reports.items() if report.starved]
    click.echo(f"{len(failed)} of {len(reports)} mixes have failed")
    for options in failed:
        click.echo(f"again: python -m {__package__} {options}")
    sys.exit(bool(failed))


def _show(title: str, mix: Mix, report: Report, *, in_full: bool) -> None:
    down = "" if mix.down is None else ", a member is down"
    where = "" if mix.regions is None else f", {mix.members} members in regions"
    disks = f", {len(mix.fsyncs)} with a slow disk" if mix.fsyncs else ""
    click.echo(
        f"{title}: {'FAILED' if report.starved else 'ok'}; {len(mix.writers)} writers"
        f"{where}{down}{disks}, a lap of {1000 * mix.lap:.0f} ms; at most {report.longest:.1f} laps"
    )
    for result in report.results:
        if in_full or result.starves or result.unknown:
            click.echo(f"    {result}")
    if in_full:
        click.echo(mix.regions or "the members stand side by side")
        for member, seconds in mix.fsyncs.items():
            click.echo(f"an fsync of member {member} takes {1000 * seconds:.1f} ms")
        click.echo(f"trace {report.digest}")


if __name__ == "__main__":
    main()
