"""The command ``python -m bench figures``."""

from __future__ import annotations

import traceback
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from shutil import which
from typing import Final

import click
import trio

from bench import report
from bench.harness.progress import say
from bench.harness.running import run_until_signal
from bench.report import Record
from bench.report.machine import describe, sentence, versions
from bench.systems.etcd import Etcd, aetcd_missing

from . import documents
from .measurements import FULL, SMOKE, Size
from .tables import DUELS, REGIONS, TABLES, Table

TIMEOUT_FACTOR: Final = 4
"""A table fails if it takes this many times as long as expected."""


@click.command()
@click.option(
    "--only",
    multiple=True,
    type=click.Choice([*TABLES]),
    help="Only this table; may be given several times. --docs takes the others from saved results, "
    f"but leaves them as they are for {REGIONS} alone, and for duels if one is not saved.",
)
@click.option(
    "--docs", is_flag=True, help="Write docs/figures.md, its plot, and the README's table."
)
@click.option("--saved", is_flag=True, help="Measure nothing; use the saved results.")
@click.option(
    "--smoke",
    is_flag=True,
    help="Run at a tiny size, to check that it works. Results and documents then go to "
    "bench/results/smoke/figures.",
)
@click.option(
    "--attempts",
    type=click.IntRange(min=1),
    default=1,
    help="Measure a table up to this many times, until no other load has disturbed it.",
)
def figures(only: tuple[str, ...], docs: bool, saved: bool, smoke: bool, attempts: int) -> None:
    """Measure all published tables beside etcd, three times, in about 35 minutes.

    Each table is saved in bench/results/figures as soon as it is complete. If one fails, the others
    are still measured.
    """
    directory = report.RESULTS / ("smoke/figures" if smoke else "figures")
    names = [*dict.fromkeys(only or TABLES)]
    if docs:
        documents.check_blocks()
    if saved:
        for name in names:
            _show(name, documents.load(directory, name).records)
    elif failed := _measure_all(names, SMOKE if smoke else FULL, directory, attempts):
        options = "".join(f" --only {name}" for name in failed)
        options += " --docs" * docs + " --smoke" * smoke
        raise click.ClickException(f"repeat what has failed: {documents.COMMAND}{options}")
    if docs:
        has_all = all((directory / f"{name}.json").exists() for name in TABLES)
        alone = names == [REGIONS] or ({*names} <= DUELS and not has_all)
        texts = documents.updated_alone(directory, names) if alone else documents.updated(directory)
        if not smoke and (REGIONS in names or not alone):
            documents.check_timers(directory)
        for name, text in texts.items():
            path = (directory if smoke else documents.ROOT) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
            say(f"wrote {path}")


def _measure_all(names: Sequence[str], size: Size, directory: Path, attempts: int) -> list[str]:
    """Measure, save and show tables. Return the names of those that have failed."""
    if missing := aetcd_missing() or Etcd().missing():
        raise click.ClickException(missing.replace("is skipped", "is needed"))
    if not which("openssl"):
        raise click.ClickException("openssl is needed: apt-get install openssl")
    machine, failed = describe(), []
    say(f"{sentence(machine)}; {versions(machine)}")
    for index, name in enumerate(names):
        left = f"; about {sum(TABLES[each].minutes for each in names[index:]):.0f} min to go"
        say(f"table {index + 1} of {len(names)}: {name}{left if size == FULL else ''}")
        try:
            records = run_until_signal(partial(_measure, TABLES[name], size))
            for _ in range(attempts - 1):
                if documents.is_disturbed(records):
                    say(f"{name} was disturbed by other load, and is measured again")
                    records = run_until_signal(partial(_measure, TABLES[name], size))
            documents.save(directory, name, documents.Saved(machine, records))
            _show(name, records)
        except Exception:  # noqa: BLE001 - the other tables do not depend on this one
            say(f"{name} has failed:\n{traceback.format_exc()}")
            failed.append(name)
    return failed


async def _measure(table: Table, size: Size) -> list[Record]:
    with trio.fail_after(TIMEOUT_FACTOR * table.minutes * 60):
        return await table.measure(size)


def _show(name: str, records: Sequence[Record]) -> None:
    click.echo(f"\n## {name}\n\n{documents.table(name, records)}\n")
