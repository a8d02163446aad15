"""``python -m tests.checkers.proof``: prove agreement, and check runs of the real code."""

from __future__ import annotations

from collections import Counter

import click

from tests.checkers.simulation.run import simulate
from tests.paxos.schedules import check_against_spec

from .prover import QUORUM_SIZES, NotProvedError, consistency, counterexample, induction, prove
from .replay import NotInSpecError
from .spec import STAGES
from .stories import BREAKS, EXAMPLES, StoryError, check_example

WORKS = "calls+changes", "locks+changes", "absences+changes", "calls", "calls+races+pairs"
"""What the clients of the simulations do, in turn."""


@click.command()
@click.argument("rule", type=click.Choice([*BREAKS]), required=False)
@click.option("--schedules", type=click.IntRange(0), default=100, help="How many to check.")
@click.option("--simulations", type=click.IntRange(0), default=4, help="How many to check.")
@click.option("--first", type=click.IntRange(0), default=0, help="The first seed of both.")
def main(rule: str | None, schedules: int, simulations: int, first: int) -> None:
    """Prove that a version never gets two values, and check the code against the spec.

    With the name of a rule, only show how two values get chosen without it.
    """
    try:
        if rule:
            _tell(rule)
            return
        _prove()
        for each in BREAKS:
            click.echo()
            _tell(each)
        click.echo()
        _check_schedules(range(first, first + schedules))
        _check_simulations(range(first, first + simulations))
    except (NotProvedError, StoryError) as error:
        raise click.ClickException(str(error)) from None


def _prove() -> None:
    for stage in STAGES:
        spec = stage.spec()
        click.echo(f"{stage.name}: agreement is proved, in {prove(induction(spec))} claims")
        prove(consistency(spec))
        check_example(EXAMPLES[stage])
        click.echo(
            f"  not vacuous: a run satisfies all {len(spec.assumptions)} assumptions, takes all "
            f"{len(spec.actions)} actions, and chooses a value"
        )
    prove([QUORUM_SIZES])
    click.echo(f"proved: {QUORUM_SIZES.name}")


def _tell(rule: str) -> None:
    broken = BREAKS[rule]
    click.echo(f"broken rule `{rule}`: {broken.flaw}")
    click.echo(f"  Z3 refutes: {counterexample(broken.story.spec)}")
    click.echo(f"  the members are {', and then '.join(map('+'.join, broken.story.lists))}")
    for number, line in enumerate(broken.tell(), start=1):
        click.echo(f"{number:4}. {line}")


def _check_schedules(seeds: range) -> None:
    steps: Counter[str] = Counter()
    for seed in seeds:
        try:
            steps += check_against_spec(seed)
        except NotInSpecError as error:
            again = f"python -m {__package__} --first {seed} --schedules 1 --simulations 0"
            raise click.ClickException(f"schedule {seed}: {error}\nagain: {again}") from None
    _summarize(f"{len(seeds)} random schedules", steps)


def _check_simulations(seeds: range) -> None:
    steps: Counter[str] = Counter()
    for seed in seeds:
        work = WORKS[seed % len(WORKS)]
        report = simulate(seed, work=work)
        if report.violations:
            again = f"again: python -m tests.checkers.simulation --seed {seed} --work {work}"
            raise click.ClickException("\n".join([*report.violations[:10], again]))
        steps += report.steps
    _summarize(f"{len(seeds)} simulations", steps)


def _summarize(runs: str, steps: Counter[str]) -> None:
    click.echo(f"{runs} are runs of the spec, with {steps.total():,} steps")
    if steps:
        click.echo("  " + ", ".join(f"{verb} {count:,}" for verb, count in steps.most_common()))


if __name__ == "__main__":
    main()
