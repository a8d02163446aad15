"""The commands that run the workloads: `quick`, `smoke`, `full`, `headlines` and `readme`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import click

import paxoskv
from bench import report
from bench.duel.options import number
from bench.harness.health import MemberError
from bench.harness.load import ORDINARY
from bench.harness.progress import say
from bench.harness.running import Stopped, run_until_signal
from bench.report import Record, pages, provenance
from bench.report.machine import describe, sentence
from bench.systems import System
from bench.systems.etcd import Etcd
from bench.systems.paxoskv import PaxosKV
from bench.workloads import Part

from . import headlines
from .report import pictures
from .report.comparisons import comparisons, workload_section
from .report.results import Measurement, latest, measurements, new_result, save
from .report.tables import COLUMNS, tables
from .systems.echo import Echo
from .systems.pysyncobj import PySyncObj
from .systems.zookeeper import ZooKeeper
from .workloads import LONG_REPETITIONS, WORKLOADS, Scale
from .workloads.wrappers import MIN_REPETITIONS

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


async def measure(
    plan: Mapping[str, Sequence[Part]],
    emit: Callable[[Record], None],
    finished: Callable[[str], None],
) -> None:
    """Measure the parts of each workload."""
    for name, parts in plan.items():
        for part in parts:
            await part.measure(emit)
        finished(name)


def _whole(name: str, scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    return WORKLOADS[name](scale, systems)


def run(
    scale: Scale,
    names: Sequence[str],
    results: Path | None = None,
    parts_of: Callable[[str, Scale, Sequence[System]], Sequence[Part]] = _whole,
) -> None:
    """Measure workloads, save each record, and print all as tables."""
    machine = describe()
    say(f"{sentence(machine)}; paxoskv from {Path(paxoskv.__file__).parent}")
    systems = available(scale.peers)
    scale = replace(scale, workloads=tuple(names))
    workloads = dict.fromkeys("ordinary" if name in ORDINARY else name for name in names)
    plan = {name: parts_of(name, scale, systems) for name in workloads}
    minutes = {name: sum(part.seconds for part in parts) / 60 for name, parts in plan.items()}
    each = ", ".join(f"{name} {took:.1f}" for name, took in minutes.items())
    say(f"this takes about {sum(minutes.values()):.1f} minutes ({each})")
    path = new_result(results or report.RESULTS)
    records: list[Record] = []
    command, incomplete = provenance.command_line(), {*plan}

    def emit(record: Record) -> None:
        records.append(record)
        say(report.line(record, COLUMNS))
        save(path, machine, records, command, incomplete)

    def finished(name: str) -> None:
        if records and (name in names or {*ORDINARY} <= {*names}):  # not a few ordinary calls
            incomplete.remove(name)
            save(path, machine, records, command, incomplete)

    try:
        run_until_signal(partial(measure, plan, emit, finished))
    except Stopped:  # the figures so far are a result, so the exit code is 0
        say("ended early")
    except MemberError as error:
        raise click.ClickException(str(error)) from None
    finally:
        if records:
            click.echo(f"{comparisons(machine, records)}\n\n{tables(records)}".strip())
            say(f"saved in {path}")


only: Final = click.option(
    "--only",
    multiple=True,
    type=click.Choice([*WORKLOADS, *ORDINARY, *ALIASES]),
    callback=lambda _context, _option, names: tuple(ALIASES.get(name, name) for name in names),
    help="Only this workload; may be given several times. `latency` and `throughput` mean `calls`, "
    "`recovery` means `growth`, and `doors` means `wrappers`. The names from `exclusive` on are "
    "the calls of `ordinary`. The workload `duel` measures only `update`; the command `duel` "
    "compares strategies.",
)


@click.command()
@only
def quick(only: tuple[str, ...]) -> None:
    """Measure paxoskv, etcd and the lock of ZooKeeper once, in about two minutes.

    It measures `calls`, `duel`, `lock`, `wrappers` and `failover`. With --only it measures any
    workload, once and with at most 100,000 keys.
    """
    run(QUICK, only or SHORT)


@click.command()
@only
def smoke(only: tuple[str, ...]) -> None:
    """Run every workload at a tiny size, to check that it works. `readme` ignores the result."""
    run(SMOKE, only or list(WORKLOADS), report.RESULTS / "smoke")


@click.command()
@only
@click.option(
    "--keys",
    type=click.IntRange(10_000, MOST_KEYS),
    default=1_000_000,
    show_default=True,
    help="The number of keys in `jobs`, `fill`, `restart`, `members` and `backup`, and the "
    "highest in `growth`; `stored` takes at most 100,000. It is rounded down to a power of ten.",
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
    help="How often each measurement is repeated. `stalls`, `jobs`, `fill`, `restart`, `growth`, "
    f"`members` and `backup` run at most {LONG_REPETITIONS} times, and `wrappers` at least "
    f"{MIN_REPETITIONS} times.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0.1, 60),
    default=Scale.seconds,
    show_default=True,
    callback=number,
    help="How long each load of `calls`, `distance`, `degraded` and `tls` is measured. Those of "
    "`processes`, `ordinary`, `duel`, `lock` and `jobs` take 2.5 times as long.",
)
@click.option(
    "--window",
    type=click.FloatRange(0.1, 600),
    default=Scale.window,
    show_default=True,
    callback=number,
    help="For how many seconds `restart` measures each throughput. Twice as many are the wait in "
    "`jobs`, and the baseline in `members`.",
)
@click.option(
    "--peer",
    "peers",
    multiple=True,
    type=click.Choice(Scale.peers, case_sensitive=False),
    help="Only this system beside paxoskv; may be given several times.",
)
@click.option(
    "--published",
    is_flag=True,
    help="Skip the loads that are also measured elsewhere: the workload `duel`, `update` in "
    "`processes`, and the plain cluster in `tls` and `degraded`.",
)
def full(
    only: tuple[str, ...],
    keys: int,
    most_keys: int | None,
    stall_seconds: float,
    repetitions: int,
    seconds: float,
    window: float,
    peers: tuple[str, ...],
    published: bool,
) -> None:
    """Measure everything, at least three times. It prints the expected duration first.

    The docstrings in bench/extra/workloads/ describe the workloads.
    """
    powers = [10**power for power in range(4, 8)]
    if most_keys is None:
        sizes = tuple(size for size in powers if size <= keys)
    else:
        sizes = (*(size for size in powers if size < most_keys), most_keys)
    scale = Scale(
        peers=peers or Scale.peers,
        seconds=seconds,
        repetitions=repetitions,
        keys=sizes,
        stall_seconds=stall_seconds,
        window=window,
        published=published,
    )
    run(scale, only or [name for name in WORKLOADS if not (published and name == "duel")])


@click.command("headlines")
@click.option("--publish", is_flag=True, help="Measure nothing; write bench/results/headlines.md.")
def measure_headlines(publish: bool) -> None:
    """Measure the main comparisons with etcd, in about four minutes.

    Run it at least three times, spread over an hour or more. Then --publish writes the range of
    each ratio into a report.
    """
    results = report.RESULTS / "headlines"
    if not publish:
        run(headlines.SCALE, headlines.NAMES, results, headlines.plan)
        return
    try:
        headlines.publish(results)
    except ValueError as error:
        raise click.ClickException(str(error)) from None


@click.command(short_help="Write a report of saved results, not the README.")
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
    """Write the results of `quick` and `full` into bench/results/workloads.md, with pictures.

    Each workload is taken from the newest result that has it, or from the last --result that does.
    There is a warning for a result that is of another release, or lacks three runs of the whole
    workload. The README and the manual get their figures from `figures --docs`.
    """
    try:
        chosen = _choose(results)
    except ValueError as error:
        raise click.ClickException(str(error)) from None
    for each in chosen:
        say(f"{each.workload} is from {each.path}")
    pages.write_report("workloads", "\n\n".join(map(workload_section, chosen)))
    records = [record for each in chosen for record in each.records]
    for folder in filter(None, [report.RESULTS / "pictures", directory]):
        for file in pictures.draw(records, folder):
            say(f"wrote {file}")


def _choose(named: Sequence[Path]) -> list[Measurement]:
    """Return the measurements to write, and warn of those that should not be published.

    Raises:
        ValueError: there is none.
    """
    paths = named or sorted(report.RESULTS.glob("*.json"))
    chosen = latest(each for path in paths for each in measurements(path))
    if not chosen:
        raise ValueError("measure first: python -m bench full")
    for each in chosen:
        if each.objection:
            say(f"warning: do not publish {each.workload} from {each.path}: {each.objection}")
    return chosen
