"""``python -m tests.checkers.model``: explore systems, and say what was found."""

from __future__ import annotations

import sys

import click

from tests.paxos.schedules import run

from .configs import LARGE, SMALL
from .explore import explore
from .locks import SCENES, explore_locks
from .purging import LARGE_SCENARIOS, SCENARIOS, explore_purging
from .transactions import LARGE_TRANSACTIONS, TRANSACTIONS, explore_transactions


@click.command()
@click.option("--only", help="Explore the systems whose name contains this.")
@click.option(
    "--states",
    type=click.IntRange(1),
    default=1_000_000,
    show_default=True,
    help="How many states of a system to look at.",
)
@click.option(
    "--faults",
    type=click.IntRange(0),
    default=2,
    show_default=True,
    help="How many faults a history of a lock may have.",
)
@click.option(
    "--schedules",
    type=click.IntRange(0),
    default=1000,
    show_default=True,
    help="How many random schedules with changes of the members to run.",
)
@click.option("--small", is_flag=True, help="Leave out the large systems.")
def main(only: str | None, states: int, faults: int, schedules: int, small: bool) -> None:
    """Explore all systems of the model checker; exit with 1 if something is wrong."""
    wrong = False
    for name, config in (SMALL if small else {**SMALL, **LARGE}).items():
        if only is not None and only not in name:
            continue
        found = explore(
            config,
            most=states,
            tell=lambda count, name=name: click.echo(f"{name}: {count} states …", err=True),
        )
        scope = "all" if found.complete else "the first"
        click.echo(
            f"{name}: {scope} {found.states} states, {found.ended} of them at the end, "
            f"in {found.seconds:.1f} s, {found.states / found.seconds:.0f} states/s"
        )
        if found.violation is not None:
            wrong = True
            click.echo(found.violation)
    for name, scene in SCENES.items():
        if only is None or only in name:
            count, violation = explore_locks(scene, faults)
            click.echo(f"{name}: {count} histories with at most {faults} faults")
            if violation is not None:
                wrong = True
                click.echo(violation)
    for name, scenario in (SCENARIOS if small else SCENARIOS | LARGE_SCENARIOS).items():
        if only is None or only in f"purging: {name}":
            seen, violation = explore_purging(scenario)
            click.echo(f"purging: {name}: {violation or f'all {len(seen)} states'}")
            wrong |= violation is not None
    for name, calls in (TRANSACTIONS if small else TRANSACTIONS | LARGE_TRANSACTIONS).items():
        if only is None or only in f"transactions: {name}":
            count, violation = explore_transactions(calls)
            click.echo(f"transactions: {name}: {violation or f'all {count} states'}")
            wrong |= violation is not None
    if only is None or only in "random schedules":
        run(schedules, changes=True)
        click.echo(f"random schedules: {schedules}, with changes of the members")
        reached = run(schedules, distant=True) + run(schedules // 4, changes=True, distant=True)
        counts = "; ".join(f"{event}: {count}" for event, count in reached.most_common())
        click.echo(f"random schedules with distant members: {counts}")
    sys.exit(wrong)


if __name__ == "__main__":
    main()
