"""``python -m bench``: measure paxoskv beside the stores that a user might take instead."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click
import trio

import paxoskv

from . import report
from .duel.command import duel
from .harness.progress import say
from .report import pages, pictures
from .report.machine import describe, sentence
from .systems import System
from .systems.echo import Echo
from .systems.etcd import Etcd
from .systems.paxoskv import PaxosKV
from .systems.pysyncobj import PySyncObj
from .systems.zookeeper import ZooKeeper
from .workloads import WORKLOADS, Part, Record, Scale
from .workloads.metrics import metrics

PEERS: Final[tuple[System, ...]] = (Etcd(), ZooKeeper(), PySyncObj(), Echo())
"""What paxoskv is measured beside."""

QUICK: Final = Scale(
    peers=("etcd", "ZooKeeper"),
    seconds=0.5,
    repetitions=1,
    callers=(1, 64, 256),
    proposers=(16,),
    holders=(2,),
    keys=(10_000, 100_000),
    stall_seconds=10.0,
    window=5.0,
)
"""What `quick` measures."""

SHORT: Final = ("calls", "duel", "lock", "wrappers", "failover")
"""The workloads that `quick` measures without ``--only``."""

SMOKE: Final = Scale(
    seconds=0.3,
    repetitions=1,
    callers=(2,),
    proposers=(2,),
    holders=(2,),
    keys=(1_000,),
    stall_seconds=1.0,
    processes=2,
    delays_ms=(1,),
    window=0.5,
)
"""What `smoke` measures."""

ALIASES: Final = {
    "latency": "calls",
    "throughput": "calls",
    "recovery": "growth",
    "doors": "wrappers",
}
"""Other names that ``--only`` accepts, each with the workload that measures it."""

MOST_KEYS: Final = 10_000_000
"""The most keys that `growth` goes up to. A member then needs a few GB on disk."""


def available(names: Sequence[str]) -> list[System]:
    """Return paxoskv and those of its peers that can be measured here. Say why others cannot."""
    found: list[System] = [PaxosKV()]
    for system in PEERS:
        if system.name in names:
            if missing := system.missing():
                say(missing)
            else:
                found.append(system)
    return found


async def measure(parts: Sequence[Part], emit: Callable[[Record], None]) -> None:
    """Measure parts of workloads, until SIGTERM or SIGINT."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with trio.open_nursery() as nursery:

            async def stop() -> None:
                async for _ in signals:
                    say("ended early")
                    nursery.cancel_scope.cancel()

            nursery.start_soon(stop)
            for part in parts:
                await part.measure(emit)
            nursery.cancel_scope.cancel()


def run(scale: Scale, names: Sequence[str], results: Path | None = None) -> None:
    """Measure workloads, save each record, and print all as tables."""
    machine = describe()
    say(f"{sentence(machine)}; paxoskv from {Path(paxoskv.__file__).parent}")
    systems = available(scale.peers)
    scale = replace(scale, workloads=tuple(names))
    plan = {name: WORKLOADS[name](scale, systems) for name in names}
    minutes = {name: sum(part.seconds for part in parts) / 60 for name, parts in plan.items()}
    each = ", ".join(f"{name} {took:.1f}" for name, took in minutes.items())
    say(f"this takes about {sum(minutes.values()):.1f} minutes ({each})")
    path = report.new_result(results or report.RESULTS)
    records: list[Record] = []

    def emit(record: Record) -> None:
        records.append(record)
        say(report.line(record))
        report.save(path, machine, records)

    try:
        trio.run(measure, [part for parts in plan.values() for part in parts], emit)
    finally:
        if records:
            click.echo(f"{pages.comparisons(machine, records)}\n\n{report.tables(records)}".strip())
            say(f"saved in {path}")


only: Final = click.option(
    "--only",
    multiple=True,
    type=click.Choice([*WORKLOADS, *ALIASES]),
    callback=lambda _context, _option, names: tuple(ALIASES.get(name, name) for name in names),
    help="Only this workload; may be given several times. `latency` and `throughput` mean `calls`, "
    "`recovery` means `growth`, and `doors` means `wrappers`.",
)


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Measure paxoskv beside etcd, ZooKeeper, PySyncObj, and an echo server."""


main.add_command(duel)
main.add_command(metrics)


@main.command()
@only
def quick(only: tuple[str, ...]) -> None:
    """Measure paxoskv, etcd and the lock of ZooKeeper once, in about two minutes.

    It measures `calls`, `duel`, `lock`, `wrappers` and `failover`. With --only it measures any
    workload, once and with at most 100,000 keys.
    """
    run(QUICK, only or SHORT)


@main.command()
@only
def smoke(only: tuple[str, ...]) -> None:
    """Run every workload at a tiny size, to check that it works. `readme` ignores the result."""
    run(SMOKE, only or list(WORKLOADS), report.RESULTS / "smoke")


@main.command()
@only
@click.option(
    "--keys",
    type=click.IntRange(10_000, MOST_KEYS),
    default=1_000_000,
    show_default=True,
    help="The number of keys in `jobs`, `fill`, `restart`, `members` and `backup`, and the "
    "highest in `growth`. It is rounded down to a power of ten.",
)
@click.option(
    "--most-keys",
    type=click.IntRange(min=1_000),
    help="Like --keys, but not rounded. It overrides --keys.",
)
@click.option(
    "--stall-seconds",
    type=click.FloatRange(min=1),
    default=120.0,
    show_default=True,
    help="How long `stalls` writes.",
)
@click.option(
    "--repetitions",
    type=click.IntRange(min=1),
    default=Scale.repetitions,
    show_default=True,
    help="How often each short measurement is repeated.",
)
def full(
    only: tuple[str, ...], keys: int, most_keys: int | None, stall_seconds: float, repetitions: int
) -> None:
    """Measure everything, most of it five times. It prints the expected duration first."""
    powers = [10**power for power in range(4, 8)]
    if most_keys is None:
        sizes = tuple(size for size in powers if size <= keys)
    else:
        sizes = (*(size for size in powers if size < most_keys), most_keys)
    scale = Scale(repetitions=repetitions, keys=sizes, stall_seconds=stall_seconds)
    run(scale, only or list(WORKLOADS))


@main.command()
@click.option(
    "--result",
    "results",
    multiple=True,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="Use this result instead of those in bench/results; may be given several times.",
)
@click.option(
    "--pictures",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Draw the pictures in this directory too.",
)
def readme(results: tuple[Path, ...], directory: Path | None) -> None:
    """Write docs/figures.md, its pictures, and the figures in the README.

    Each workload is taken from the newest result that has it, or from the last --result that does.
    The figures of a workload without a result are left as they are.
    """
    front, page = pages.ROOT / "README.md", pages.ROOT / "docs" / "figures.md"
    try:
        machine, records, sources = report.combine(results or sorted(report.RESULTS.glob("*.json")))
        if not records:
            raise click.ClickException("measure first: python -m bench full")
        text = pages.with_headlines(front.read_text(encoding="utf-8"), machine, records)
    except ValueError as error:
        raise click.ClickException(str(error)) from None
    for workload, path in sources.items():
        say(f"{workload} is from {path}")
    drawn = pictures.draw(records, page.with_name("pictures"))
    if directory is not None:
        drawn += pictures.draw(records, directory)
    page.parent.mkdir(exist_ok=True)
    old = page.read_text(encoding="utf-8") if page.exists() else ""
    page.write_text(pages.figures(machine, records, old), encoding="utf-8")
    front.write_text(text, encoding="utf-8")
    for file in (front, page, *drawn):
        say(f"wrote {file}")


if __name__ == "__main__":
    main(prog_name="python -m bench")
