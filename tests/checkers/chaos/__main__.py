"""``python -m tests.checkers.chaos``: one run or many, with the results on standard output."""

from __future__ import annotations

import random
import shutil
import sys
import tempfile
import time
import traceback
from functools import partial
from itertools import count
from pathlib import Path

import click
import trio

from .features import Feature, Features, describe, draw
from .run import run
from .summary import summary

INTERRUPTED = 130
"""The exit code after Ctrl-C."""

MAX_SHOWN = 30
"""How many violations of one run are printed."""

FEATURE = click.Choice([*map(str, Feature), "all"])


@click.command()
@click.option("--acceptors", type=click.IntRange(1, 15), default=3, show_default=True)
@click.option(
    "--down",
    type=click.IntRange(0),
    default=0,
    help="So many members stay down until all is healed. No member is replaced in such a run.",
)
@click.option("--clients", type=click.IntRange(1), default=3, show_default=True)
@click.option("--seconds", type=click.FloatRange(1), default=20.0, show_default=True)
@click.option("--seed", type=int, help="Draws the features and the faults; else a random one.")
@click.option(
    "--keep-history",
    type=click.Path(path_type=Path, file_okay=False),
    help="A directory for the histories and logs, which stay there. Else they stay on failure.",
)
@click.option("--with", "on", type=FEATURE, multiple=True, help="Force a feature on.")
@click.option("--without", "off", type=FEATURE, multiple=True, help="Force a feature off.")
@click.option(
    "--total",
    type=click.FloatRange(0),
    metavar="SECONDS",
    help="Run one seed after the other, from --seed on, until this time has passed.",
)
def main(
    acceptors: int,
    down: int,
    clients: int,
    seconds: float,
    seed: int | None,
    keep_history: Path | None,
    on: tuple[str, ...],
    off: tuple[str, ...],
    total: float | None,
) -> None:
    """Run acceptors and clients under everything that can happen, and check what clients saw.

    The seed draws the features that are not forced. A feature that is named outranks "all".
    """
    if 2 * down >= acceptors:
        raise click.UsageError("--down must leave a majority of --acceptors running")
    first = random.randrange(10**6) if seed is None else seed
    forced = _expand(on, but=off), _expand(off, but=on)
    try:
        draw(first, *forced)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    command = " ".join(
        [
            f"python -m tests.checkers.chaos --acceptors {acceptors} --clients {clients}",
            f"--seconds {seconds:g}",
            *([f"--down {down}"] if down else []),
            *(f"--with {name}" for name in on),
            *(f"--without {name}" for name in off),
        ]
    )
    deadline = time.monotonic() + (total or 0)
    failures = []
    for number in count(first):
        keep = keep_history if keep_history is None or total is None else keep_history / str(number)
        kept = _run_seed(acceptors, down, clients, seconds, number, draw(number, *forced), keep)
        if kept is not None:
            failures.append(f"{command} --seed {number}  # logs in {kept}")
            click.echo(f"to repeat: {failures[-1]}")
        click.echo("FAILED" if kept else "linearizable, and nothing acknowledged is lost")
        if time.monotonic() >= deadline:
            break
    if total is not None:
        click.echo("\n".join([f"{len(failures)} of {number - first + 1} seeds failed", *failures]))
    sys.exit(bool(failures))


def _expand(names: tuple[str, ...], but: tuple[str, ...]) -> list[Feature]:
    return [each for each in Feature if each in names or ("all" in names and each not in but)]


def _run_seed(
    acceptors: int,
    down: int,
    clients: int,
    seconds: float,
    seed: int,
    features: Features,
    keep: Path | None,
) -> Path | None:
    """Run one seed and print the result. If it fails, return the directory with its logs."""
    click.echo(f"{acceptors} acceptors, {clients} clients, {seconds:g} s, --seed {seed}")
    click.echo(describe(features))
    scratch = Path(tempfile.mkdtemp(prefix="paxoskv-chaos-"))
    sizes = {"acceptors": acceptors, "down": down, "clients": clients, "seconds": seconds}
    has_failed = False
    try:
        result = trio.run(
            partial(run, scratch, **sizes, seed=seed, features=features, say=click.echo)
        )
        has_failed = bool(result.problems)
        if result.interrupted:
            sys.exit(INTERRUPTED)
        lines = [*summary(result), *(f"VIOLATION {each}" for each in result.problems[:MAX_SHOWN])]
        if len(result.problems) > MAX_SHOWN:
            lines.append(f"and {len(result.problems) - MAX_SHOWN} more violations")
    except KeyboardInterrupt:  # before anything has begun, or once more when all had ended
        sys.exit(INTERRUPTED)
    except Exception:  # noqa: BLE001 - the run has clients of its own; the next seed goes on
        has_failed = True
        lines = [f"VIOLATION the run itself has raised:\n{traceback.format_exc()}"]
    finally:
        if keep is not None:
            keep.mkdir(parents=True, exist_ok=True)
            for suffix in ("jsonl", "holds", "permanent", "bank", "audit", "log"):
                for path in scratch.glob(f"*.{suffix}"):
                    shutil.copy(path, keep)
        if has_failed:
            click.echo(f"histories, logs and disks are in {scratch}")
        else:
            shutil.rmtree(scratch)
    click.echo("\n".join(lines))
    return scratch if has_failed else None


if __name__ == "__main__":
    main()
