"""The options of ``python -m bench duel``, each by itself. :mod:`.checks` combines them."""

from __future__ import annotations

import math
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import click

from bench.report.provenance import MIN_RUNS
from paxoskv.limits import DEFAULT_TIMEOUT, MAX_ACCEPTORS
from paxoskv.tools.cli import _params

from . import table, trace
from .custom import StrategyError, load
from .results import MIN_DELAY_MS, WARM_UP_TRIPS

DEFAULT_STRATEGIES: Final = ("naive", "backoff", "fast", "queued", "set")
"""What is measured without ``--strategy``, besides etcd."""

MAX_PROPOSERS: Final = 128
"""The most proposers. Each is a process."""

MAX_MACHINES: Final = 32
"""The most ``--machines``. Each reads the tallies of all."""

MAX_WAIT: Final = 86_400
"""The longest ``--wait``, in seconds."""

SECONDS: Final = 2.0
"""The default length of a real duel."""

ROUND_TRIPS: Final = 200
"""The default length of a simulated duel, unless its proposers need longer to have a turn each."""

MAX_ROUND_TRIPS: Final = 1_000_000
"""The longest simulated duel."""

SIMULATED_DELAY_MS: Final = 10.0
"""The default delay of a simulated duel."""

MAX_SECONDS: Final = 600.0
"""The longest duel. A proposer keeps the outcome of every call in memory."""

MAX_DELAY_MS: Final = 200.0
"""The longest delay. With more, etcd would need a longer election timeout."""

MAX_OPERATIONS: Final = 1_000_000
"""The most operations that ``--rate`` may offer in one duel. Their arrivals are drawn before it."""

MIN_RATE: Final = 0.001
"""The lowest ``--rate``: less than one operation in the longest real duel."""

MAX_DIGITS: Final = 40
"""The longest integer in an option: enough for a seed of 128 bits."""


class _List(click.ParamType[tuple[Any, ...]]):
    """Comma-separated items of one type."""

    name = "list"

    def __init__(self, item: click.ParamType[Any]) -> None:
        self._item = item

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[Any, ...]:
        if re.fullmatch(r"[\d,.: -]+", value) and re.search(r"\d *(-|\.\.|:| ) *\d", value):
            self.fail(f"list each value, with commas, such as 1,2,4,8; not {value!r}")
        return tuple(self._item.convert(each.strip(), param, ctx) for each in value.split(","))


class _Integer(click.IntRange):
    """An integer in a range, which is short enough to compute with and to show."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if len(str(value)) > MAX_DIGITS:
            self.fail(f"give a number of at most {MAX_DIGITS} digits")
        return super().convert(value, param, ctx)


class _Number(click.FloatRange):
    """A number in a range. nan would pass any range."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if math.isnan(converted := super().convert(value, param, ctx)):
            self.fail("nan is not a number")
        return converted


class _StrategyName(click.ParamType[str]):
    """The name of a built-in strategy, or ``FILE.py:FUNCTION``."""

    name = "strategy"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        name = str(value)
        if name in table.MEANINGS:
            return name
        if ":" not in name:
            known = ", ".join(map(repr, table.MEANINGS))
            self.fail(f"{name!r} is not one of {known}, nor FILE.py:FUNCTION (without a comma)")
        if not name.isprintable():
            self.fail(f"{name!r} has a character that no table can show; rename the file")
        try:
            load(name)(1, 0.001)  # most mistakes show now, before anything is measured
        except StrategyError as error:
            self.fail(str(error))
        return name


def _joined(_: click.Context, __: click.Parameter, lists: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(dict.fromkeys(item for items in lists for item in items))


def number(_: click.Context, __: click.Parameter, value: float | None) -> float | None:
    """Refuse nan as the value of an option: it would pass any range."""
    if value is not None and math.isnan(value):
        raise click.BadParameter("nan is not a number")
    return value


def _writable(_: click.Context, __: click.Parameter, path: Path | None) -> Path | None:
    """Refuse a file that cannot be written, before a long measurement is spent on it."""
    if path is not None and not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise click.BadParameter(f"{str(path.parent)!r} is not a writable directory")
    return path


def _svg_file(context: click.Context, option: click.Parameter, path: Path | None) -> Path | None:
    if path is not None and path.suffix.lower() != ".svg":
        raise click.BadParameter(f"the picture is SVG, so name it *.svg, not {str(path)!r}")
    return _writable(context, option, path)


_MILLISECONDS: Final = _Number(0, MAX_SECONDS * 1e3)
_FILE: Final = click.Path(path_type=Path, dir_okay=False, writable=True)


@click.command()
@click.option(
    "--proposers",
    type=_List(_Integer(1, MAX_PROPOSERS)),
    multiple=True,
    default=["1,2,4,8,16"],
    show_default=True,
    callback=_joined,
    metavar="N,...",
    help="How many proposers compete; each has a client of its own, and in a real duel a process.",
)
@click.option(
    "--strategy",
    "strategies",
    type=_List(_StrategyName()),
    multiple=True,
    callback=_joined,
    metavar="NAME,...",
    help="; ".join(f"{name} ({meaning})" for name, meaning in table.MEANINGS.items())
    + "; FILE.py:FUNCTION (like backoff, but FUNCTION(lost_attempts, round_trip_seconds) returns "
    "the seconds to pause)"
    + f". [default: {','.join(DEFAULT_STRATEGIES)}, and etcd if it is installed]",
)
@click.option(
    "--against",
    type=_StrategyName(),
    metavar="NAME",
    help="The first proposer uses --strategy, and all others this one.",
)
@click.option(
    "--work",
    type=_MILLISECONDS,
    default=0,
    metavar="MS",
    help="How long a proposer waits between learning the latest version and its write. With "
    "--against, only the first one does.",
)
@click.option(
    "--pause",
    type=_MILLISECONDS,
    default=0,
    metavar="MS",
    help="How long a proposer waits after each attempt. With --against, only the first one does.",
)
@click.option(
    "--acceptors",
    type=_List(_Integer(1, MAX_ACCEPTORS)),
    multiple=True,
    default=["3"],
    show_default=True,
    callback=_joined,
    metavar="N,...",
    help="How many acceptors there are, and members of etcd.",
)
@click.option(
    "--down",
    type=_List(_Integer(min=0)),
    multiple=True,
    default=["0"],
    show_default=True,
    callback=_joined,
    metavar="N,...",
    help="How many of them are stopped. In etcd, these are followers.",
)
@click.option(
    "--slow",
    type=_List(_Number(0, DEFAULT_TIMEOUT * 1e3)),
    multiple=True,
    callback=_joined,
    metavar="MS,...",
    help="Delay the answers of one member by so many milliseconds, from the end of the warm-up. It "
    "is the one that hurts most: the contended key's coordinator, or etcd's leader. [default: 0]",
)
@click.option(
    "--seconds",
    type=_Number(0.01, MAX_SECONDS),
    metavar="S",
    help=f"How long each line of the table is measured. With a delay, a warm-up of {WARM_UP_TRIPS} "
    f"round trips for each proposer of a key comes first. [default: {SECONDS:g}]",
)
@click.option(
    "--keys",
    type=_List(_Integer(min=1)),
    multiple=True,
    default=["1"],
    show_default=True,
    callback=_joined,
    metavar="N,...",
    help="Spread the proposers over this many keys, to reduce contention: proposer i writes key "
    "i mod N.",
)
@click.option(
    "--conflicts",
    type=_List(_Number(0, 100)),
    multiple=True,
    default=["100"],
    show_default=True,
    callback=_joined,
    metavar="PERCENT,...",
    help="Each operation writes the proposer's shared key with this probability, and otherwise a "
    "key that only it writes. An operation lasts until it has won a version of its key.",
)
@click.option(
    "--rate",
    type=_List(_Number(MIN_RATE, MAX_OPERATIONS)),
    multiple=True,
    callback=_joined,
    metavar="N,...",
    help="Operations arrive at random (Poisson), N a second over all proposers. Each waits for "
    "the earlier ones of its proposer, and its latency counts from its arrival. [default: a "
    "proposer begins an operation when its last one ends]",
)
@click.option(
    "--delay",
    type=_List(_Number(0, MAX_DELAY_MS)),
    multiple=True,
    callback=_joined,
    metavar="MS,...",
    help="One-way delay on every link, also between members, in milliseconds. "
    f"[default: 0; with --simulate, {SIMULATED_DELAY_MS:g}]",
)
@click.option(
    "--far",
    type=_Integer(min=1),
    metavar="N",
    help="Give the --delay only to the links of the first N proposers.",
)
@click.option(
    "--sites",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE.csv",
    help="Take the delays from a table of round trips in milliseconds, with the sites' "
    "names in its first row and column, such as bench/duel/regions.csv. Only the pairs in use "
    "need a figure. One direction is enough, and unequal directions are averaged. A 0 between two "
    "sites counts as an empty cell, unless both directions have it. The diagonal is the round trip "
    "within a site, and 0 if it is empty. Each site with a proposer gets a line.",
)
@click.option(
    "--members",
    metavar="SITE,...",
    help="Where the acceptors stand; a site may repeat. --down stops the last ones. "
    "[default: one at every site]",
)
@click.option(
    "--clients",
    metavar="SITE,...",
    help="Proposer i stands at site i mod N of these. [default: the members' sites]",
)
@click.option(
    "--cluster",
    type=_params.ADDRESSES,
    multiple=True,
    callback=_params.join_lists,
    metavar="HOST:PORT,...",
    help="Start no members, but load and check this cluster. Its members may fail meanwhile. The "
    "duel never reads PAXOSKV_CLUSTER.",
)
@_params.certificate_options
@click.option(
    "--prefix",
    type=_params.PREFIX,
    default="bench/",
    show_default=True,
    help="With --cluster, write only below this prefix, which must have no other keys. The duel "
    "deletes its own afterwards.",
)
@click.option(
    "--machines",
    type=_Integer(1, MAX_MACHINES),
    default=1,
    show_default=True,
    metavar="N",
    help="Start the same command on N machines. They meet in the --cluster, share the --proposers, "
    "and each prints the whole table, with a line for each machine.",
)
@click.option(
    "--name", metavar="NAME", help="What the table calls this machine. [default: its host name]"
)
@click.option(
    "--wait",
    type=_Number(1, MAX_WAIT),
    default=60,
    show_default=True,
    metavar="S",
    help="With --cluster, how long to wait for another machine, or for a quorum between two duels.",
)
@click.option(
    "--simulate",
    is_flag=True,
    help="Run the real client and acceptors in one process, on a simulated network and clock.",
)
@click.option(
    "--round-trips",
    type=_Integer(1, MAX_ROUND_TRIPS),
    metavar="N",
    help="How long each simulated duel is measured, after its warm-up. "
    f"[default: {ROUND_TRIPS}, or {WARM_UP_TRIPS} for each of the most proposers if that is more]",
)
@click.option(
    "--jitter",
    type=_Number(0, MAX_DELAY_MS),
    metavar="MS",
    help="Each simulated message takes up to this much more or less than --delay, but at least "
    f"{MIN_DELAY_MS} ms.",
)
@click.option(
    "--seed",
    type=_Integer(min=0),
    metavar="N",
    help="The same seed gives the same arrivals and conflicts, and with --simulate the same duel. "
    "Repetitions use the next ones. [default: 0]",
)
@click.option(
    "--repetitions",
    type=_Integer(min=1),
    metavar="N",
    help="Measure each line N times, and show the medians and a range. "
    f"[default: 1; with --docs, {MIN_RUNS}]",
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print a JSON object per line, not a table. `Result` in bench/duel/results.py defines its "
    "fields.",
)
@click.option(
    "--csv",
    "csv_file",
    type=_FILE,
    callback=_writable,
    metavar="FILE",
    help="Also write all lines as CSV, with the fields of --json except `runs`, and a "
    "row for each of its `sites`.",
)
@click.option(
    "--plot",
    "plot_file",
    type=_FILE,
    callback=_svg_file,
    metavar="FILE.svg",
    help="Where to write the plot. [default: bench/results/duel.svg; with --cluster, nowhere]",
)
@click.option(
    "--trace",
    "trace_file",
    type=_FILE,
    callback=_svg_file,
    metavar="FILE.svg",
    help="First record a short duel, and draw its messages as a space-time diagram. It shows "
    "your own function, or else backoff, or else the first --strategy, with the fewest "
    f"--proposers above 1 (at most {trace.MAX_PROPOSERS}), on links with delays of its own.",
)
@click.option(
    "--docs",
    is_flag=True,
    help="Also write the table, with its command and machine, into bench/results/duel.md.",
)
def _declared() -> None:
    """Only carry the options."""


PARAMETERS: Final = _declared.params
"""The options, for the command."""


@dataclass(frozen=True)
class Options:
    """The values of ``PARAMETERS``, whose help texts say what they mean."""

    proposers: tuple[int, ...]
    strategies: tuple[str, ...]
    against: str | None
    work: float
    pause: float
    acceptors: tuple[int, ...]
    down: tuple[int, ...]
    slow: tuple[float, ...]
    seconds: float | None
    keys: tuple[int, ...]
    conflicts: tuple[float, ...]
    rate: tuple[float, ...]
    delay: tuple[float, ...]
    far: int | None
    sites: Path | None
    members: str | None
    clients: str | None
    cluster: tuple[object, ...]
    ca_file: Path | None
    cert_file: Path | None
    key_file: Path | None
    prefix: str
    machines: int
    name: str | None
    wait: float
    simulate: bool
    round_trips: int | None
    jitter: float | None
    seed: int | None
    repetitions: int | None
    as_json: bool
    csv_file: Path | None
    plot_file: Path | None
    trace_file: Path | None
    docs: bool
