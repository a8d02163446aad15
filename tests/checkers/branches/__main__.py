"""``python -m tests.checkers.branches``: run the checkers, and name the branches that they miss."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
from coverage import Coverage

from tests.checkers.simulation.run import WORKS

from .expected import DEEP_WORKS, DISTANT_WORKS, MEASURED, REASONS, ROOT, SIMULATED
from .gaps import Gap, gaps_in, within

MODEL = "--small", "--states", "3000", "--faults", "0", "--schedules", "100"

BATCH = 5
"""How many seeds run between two looks at the coverage."""

_EXCUSED = [place for places in REASONS.values() for place in places]
_REQUIRED = [place for places in SIMULATED.values() for place in places]
_INCLUDED = [*MEASURED, *{place.path for place in _REQUIRED}]


@click.command()
@click.option(
    "--seeds",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    help="The most seeds of the simulation. It stops once every branch is reached.",
)
def main(seeds: int) -> None:
    """Exit with 1 if a checker fails, or if a branch is not reached and has no reason."""
    within([], _EXCUSED + _REQUIRED, ROOT)  # an outdated list fails now, not after minutes
    with TemporaryDirectory() as name:
        folder = Path(name)
        for last, commands in _batches(seeds):
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                failures = [*filter(None, pool.map(partial(_run, folder), commands))]
            if failures:
                sys.exit("\n".join(failures))
            both = _report(folder, ["model", "simulation"], MEASURED)
            gaps, alone = gaps_in(both["files"]), _report(folder, ["simulation"], _INCLUDED)
            left = {*gaps} - {*within(gaps, _EXCUSED, ROOT)}
            left |= {*within(gaps_in(alone["files"]), _REQUIRED, ROOT)}
            click.echo(f"after seed {last}: {len(left)} branches and lines are left", err=True)
            if not left:
                break
    _explain(left, gaps, both["totals"])
    sys.exit(1 if left else 0)


def _batches(seeds: int) -> Iterator[tuple[int, list[Sequence[str]]]]:
    """Yield commands, each time with their last seed. Only seed 0 runs with every work."""

    def simulate(works: Iterable[str], first: int, count: int) -> list[Sequence[str]]:
        command = "simulation", f"--first={first}", f"--seeds={count}"
        places = {"--no-geography": works, "--geography": DISTANT_WORKS}
        return [(*command, place, f"--work={work}") for place in places for work in places[place]]

    yield 0, [("model", *MODEL), *simulate(WORKS, 0, 1)]
    for first in range(1, seeds, BATCH):
        count = min(BATCH, seeds - first)
        yield first + count - 1, simulate(DEEP_WORKS, first, count)


def _run(folder: Path, command: Sequence[str]) -> str:
    """Run a checker under coverage.py. Return its output if it has failed, or else ""."""
    checker, *options = command
    measure = "--branch", "--parallel-mode", f"--include={','.join(_INCLUDED)}"
    measure += (f"--data-file={folder / checker}",)
    module = "-m", f"tests.checkers.{checker}", *options
    arguments = sys.executable, "-m", "coverage", "run", *measure, *module
    done = subprocess.run(arguments, cwd=ROOT, capture_output=True, text=True, check=False)
    return f"python {' '.join(module)}\n{done.stdout}{done.stderr}" if done.returncode else ""


def _report(folder: Path, checkers: Iterable[str], paths: Iterable[str]) -> Any:
    """Return the JSON report of the runs of some checkers. A file that never ran is in it too."""
    coverage = Coverage(data_file=None, branch=True)
    runs = [str(each) for checker in checkers for each in folder.glob(f"{checker}.*")]
    coverage.combine(runs, keep=True)
    files = sorted({str(file) for pattern in paths for file in ROOT.glob(pattern)})
    coverage.json_report(files, outfile=str(folder / "report"))
    return json.loads((folder / "report").read_text())


def _explain(left: Iterable[Gap], gaps: Sequence[Gap], totals: dict[str, int]) -> None:
    for place in _EXCUSED:
        if not within(gaps, [place], ROOT):
            click.echo(f"{place.path}: `{place.text}` in {place.function} was reached this time")
    for gap in sorted(left, key=lambda gap: gap[:2]):
        click.echo(gap.describe(ROOT))
    missed, count = totals["missing_branches"], totals["num_branches"]
    click.echo(f"{missed} of {count} branches are not reached")
    if left:
        click.echo("Let a work of the simulation reach the above, or give a reason in expected.py.")
    else:
        click.echo("Each has its reason in expected.py.")


if __name__ == "__main__":
    main()
