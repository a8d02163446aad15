"""``python -m tests.checkers.starvation``: run many mixes, or show one."""

from __future__ import annotations

import logging
import shlex
import sys
from collections import Counter
from contextlib import ExitStack
from functools import cache, partial
from itertools import product

import click

from .bugs import BUGS
from .comparison import regressions
from .draws import draw
from .earlier import checker_of
from .known import LIMITS, OPENING_DUEL, is_opening_duel, is_rare, limit_for
from .mixes import CONTENDERS, KINDS, Mix
from .named import MIXES
from .results import Report
from .run import ENOUGH_WRITES, check
from .tradeoffs import TRADEOFFS, tradeoff_for

EXPECTED = LIMITS | TRADEOFFS
NAMED = MIXES | {name: each.example for name, each in EXPECTED.items()}


@click.command()
@click.option("--seeds", type=click.IntRange(1), default=20, help="How many seeds to run.")
@click.option("--first", type=int, default=0, help="The first of them.")
@click.option("--seed", type=int, help="Run this one alone, and show each program.")
@click.option("--named", is_flag=True, help="Run each named mix with each seed, not random mixes.")
@click.option("--mix", "only", type=click.Choice([*NAMED]), metavar="NAME", help="Run only this.")
@click.option("--writes", default=ENOUGH_WRITES, help="A mix may end after so many writes.")
@click.option("--bug", type=click.Choice([*BUGS]), help="Plant this wrong rule.")
@click.option("--on", metavar="COMMIT", help="Check the package of this commit, not today's.")
@click.option("--against", metavar="COMMIT", help="Also list the mixes that did better there.")
def main(
    seeds: int,
    first: int,
    seed: int | None,
    named: bool,
    only: str | None,
    writes: int,
    bug: str | None,
    on: str | None,
    against: str | None,
) -> None:
    """Run mixes of the clients of one key. Exit with 1 if any fails, or has become worse."""
    if bug and on:
        raise click.UsageError("--bug changes today's package, so it cannot be used with --on")
    numbers = range(first, first + seeds) if seed is None else [seed]
    common = ["--writes", str(writes)] * (writes != ENOUGH_WRITES)
    common += ["--bug", bug] * bool(bug) + ["--on", on] * bool(on)
    tally = _Tally(in_full=seed is not None)
    with ExitStack() as stack:
        logging.disable()  # each client would report the member that is down
        stack.callback(logging.disable, logging.NOTSET)
        today = stack.enter_context(checker_of(on)) if on else BUGS[bug]()(check) if bug else check
        earlier = against and stack.enter_context(checker_of(against))
        for name, number in product(NAMED if named and not only else [only], numbers):
            options = ["--seed", str(number), *["--mix", name] * bool(name), *common]
            title = f"{name}, seed {number}" if name else f"seed {number}"
            if is_new := name is None or number == numbers[0]:
                mix = NAMED[name] if name else draw(number)
                run = cache(partial(today, mix, writes=writes))
            try:
                limit = limit_for(mix, run(number))
                if not (name or limit) and is_opening_duel(mix, run(number)):
                    limit = OPENING_DUEL if is_rare(run, number) else None
                tally.judge(title, mix, run(number), limit, options)
                if name in MIXES and limit and not is_rare(run, numbers[0]):
                    click.echo(f"{title}: FAILED; this mix must meet a known limit only rarely")
                    tally.failed.append(_again(options))
                if earlier and is_new:
                    least = len(numbers) if name else 1
                    options[:2] = "--against", against, f"--first={number}", f"--seeds={least}"
                    before, is_healthy = partial(earlier, mix, writes=writes), not mix.sickness
                    found = regressions(before, run, number, least, is_healthy=is_healthy)
                    tradeoff = tradeoff_for(mix, against, found)
                    tally.note_regressions(name or title, [*found.values()], tradeoff, options)
            except Exception as error:
                error.add_note(_again(options))
                raise
    tally.summarize(against)
    sys.exit(bool(tally.failed or tally.worse))


def _again(options: list[str]) -> str:
    return f"again: python -m {__package__} {shlex.join(options)}"


class _Tally:
    """Prints each result, and in the end a summary."""

    def __init__(self, *, in_full: bool) -> None:
        self.failed: list[str] = []
        self.worse: list[str] = []
        self._in_full = in_full
        self._reports: dict[str, Report] = {}
        self._expected: Counter[str] = Counter()

    def judge(
        self, title: str, mix: Mix, report: Report, limit: str | None, options: list[str]
    ) -> None:
        self._reports[shlex.join(options)], verdict = report, "ok"
        if limit:
            verdict = f"failed as expected ({limit})"
            self._expected[limit] += 1
        elif report.faults:
            verdict = "FAILED"
            self.failed.append(_again(options))
        click.echo(f"{title}: {verdict}; {mix}; at most {report.longest:.1f} laps")
        for result in report.results:
            if self._in_full or (result.faults and not limit) or result.unknown:
                click.echo(f"    {result}")
        if self._in_full:
            click.echo(mix.regions or "the members stand side by side")
            for member, seconds in mix.fsyncs.items():
                click.echo(f"an fsync of member {member} takes {1000 * seconds:.1f} ms")
            click.echo(f"{report.rate:.1f} operations a second; trace {report.digest}")

    def note_regressions(
        self, title: str, found: list[str], tradeoff: str | None, options: list[str]
    ) -> None:
        if tradeoff:
            click.echo(f"{title}: worse as expected ({tradeoff}); {'; '.join(found)}")
            self._expected[tradeoff] += 1
        elif found:
            click.echo(text := f"{title}: WORSE; {'; '.join(found)}")
            self.worse.append(f"{text}\n{_again(options)}")

    def summarize(self, against: str | None) -> None:
        reports = self._reports
        results = [each for report in reports.values() for each in report.results]
        for kind in *KINDS, *CONTENDERS:
            if alike := [each for each in results if each.writer.kind == kind]:
                click.echo(
                    f"{kind:8} {sum(each.operations for each in alike):6} operations, "
                    f"at most {max(each.longest for each in alike):4.1f} laps, "
                    f"{sum(each.unknown for each in alike)} with an unknown outcome"
                )
        worst = max(reports, key=lambda options: reports[options].longest)
        click.echo(f"the longest wait is {reports[worst].longest:.1f} laps, with {worst}")
        for name, count in self._expected.items():
            click.echo(f"{count} expected failures by {name}: {EXPECTED[name].cause}")
        lines = [f"{len(self.failed)} of {len(reports)} mixes have failed", *self.failed]
        if against:
            lines += [f"{len(self.worse)} mixes are unexpectedly worse than with {against}"]
            lines += self.worse
        click.echo("\n".join(lines))


if __name__ == "__main__":
    main()
