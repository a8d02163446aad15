"""The order of a plan's duels, which is the same for every kind of run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from bench.harness.progress import say

from .results import Plan, Result


async def series(
    plan: Plan,
    duel: Callable[[Plan, str, int, int], Awaitable[Result]],
    report: Callable[[Sequence[Result]], None],
) -> None:
    """Run the duels of a plan one after the other, and report the runs of each when all are done.

    The strategies take turns, so that a change in the machine's load affects all of them.

    Args:
        duel: runs one, given the plan, the strategy, the number of proposers, and that of the run.
    """
    for count in plan.proposers:
        runs: dict[str, list[Result]] = {strategy: [] for strategy in plan.strategies}
        for run in range(plan.repetitions):
            if plan.repetitions > 1:
                say(f"{count} proposer{'s' * (count > 1)}: run {run + 1} of {plan.repetitions}")
            for strategy, own in runs.items():
                own.append(replace(await duel(plan, strategy, count, run), seed=plan.seed_of(run)))
                if len(own) == plan.repetitions:
                    report(own)
