"""Turns the options of a duel into plans, and refuses those that do not go together."""

from __future__ import annotations

import csv
import math
import re
import socket
from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

import paxoskv
from bench import report
from bench.harness import simulated
from bench.harness.progress import say
from bench.report.provenance import MIN_RUNS
from bench.systems.etcd import Etcd
from paxoskv.limits import MAX_ACCEPTORS
from paxoskv.net.tls import reloading_context
from paxoskv.tools.cli import _params

from . import sites_file, table
from .custom import path_of
from .meeting import Target
from .options import (
    DEFAULT_STRATEGIES,
    MAX_DELAY_MS,
    MAX_OPERATIONS,
    ROUND_TRIPS,
    SECONDS,
    SIMULATED_DELAY_MS,
    Options,
)
from .results import ETCD, ETCD_STRATEGIES, WARM_UP_TRIPS, Plan
from .sites import Geography

MAX_DUELS: Final = 100_000
"""The most duels of one run, with their repetitions."""

_OF_OWN_MEMBERS: Final = (
    *("--acceptors", "--down", "--slow", "--delay", "--far", "--sites", "--members", "--clients"),
    *("--simulate", "--round-trips", "--jitter", "--trace", "--docs"),
)
"""The options that ``--cluster`` excludes."""

_OF_A_CLUSTER: Final = "--ca", "--cert", "--key", "--prefix", "--machines", "--name", "--wait"
"""The options that need ``--cluster``. Their variables do not, so a local duel ignores those."""

_SHARED: Final = (
    *("machines", "proposers", "against", "work", "pause", "keys", "conflicts", "rate", "seed"),
    "repetitions",
)
"""The options that must be equal on all machines, besides the strategies and the seconds."""


def checked(given: Options) -> tuple[list[Plan], Options, Target | None]:
    """Return a plan for each combination of the lists, the options with defaults, and the cluster.

    Raises:
        click.ClickException: the options do not go together, or need a program that is missing.
    """
    context = click.get_current_context()
    for each in context.command.params:
        is_given = context.get_parameter_source(str(each.name)) is ParameterSource.COMMANDLINE
        if is_given and each.opts[0] in (_OF_OWN_MEMBERS if given.cluster else _OF_A_CLUSTER):
            verb = "excludes" if given.cluster else "needs"
            raise click.UsageError(f"{each.opts[0]} {verb} --cluster")
    geography = _geography(given.sites, given.members, given.clients)
    options = _with_defaults(given, geography)
    _refuse_combinations(options)
    if options.simulate and (missing := simulated.missing()):
        raise click.ClickException(missing)
    plans = [_plan(options, geography, *values) for values in product(*_swept(options))]
    longest = max(each.warm_up(max(options.proposers)) + each.seconds for each in plans)
    if (rate := max(options.rate, default=0)) * longest > MAX_OPERATIONS:
        raise click.UsageError(
            f"--rate {rate:g} offers more than {MAX_OPERATIONS:,} operations in a duel of "
            f"{longest:g} s; lower it, or shorten the duel"
        )
    if not (options.simulate or options.against or options.cluster):
        strategies = _available(given.strategies)  # last, because it may build etcd's client
        plans = [replace(each, strategies=strategies) for each in plans]
    return plans, options, _target(options) if options.cluster else None


def _with_defaults(given: Options, geography: Geography | None) -> Options:
    delay = (SIMULATED_DELAY_MS if given.simulate and not geography else 0.0,)
    return replace(
        given,
        strategies=given.strategies or DEFAULT_STRATEGIES,
        acceptors=(len(geography.members),) if geography else given.acceptors,
        delay=given.delay or delay,
        repetitions=given.repetitions or (MIN_RUNS if given.docs else 1),
        plot_file=given.plot_file or (None if given.cluster else report.RESULTS / "duel.svg"),
    )


def _swept(options: Options) -> list[Sequence[Any]]:
    """Return the lists of which each combination has a plan of its own."""
    lists = options.acceptors, options.delay, options.keys, options.down, options.slow or (0.0,)
    return [*lists, options.conflicts, options.rate or (None,)]


def _refuse_combinations(options: Options) -> None:
    strategies, against, simulate = options.strategies, options.against, options.simulate
    is_slow, sites, repetitions = any(options.slow), options.sites, options.repetitions or 1
    outputs = options.plot_file, options.trace_file, options.csv_file
    files = [each.resolve() for each in outputs if each]
    duels = math.prod(map(len, (*_swept(options), options.proposers, strategies))) * repetitions
    for is_wrong, problem in (
        (duels > MAX_DUELS, f"{duels:,} duels are too many; ask for at most {MAX_DUELS:,}"),
        (
            options.trace_file and {*strategies} <= {*ETCD_STRATEGIES},
            "--trace cannot draw etcd; add another --strategy",
        ),
        (options.far and not any(options.delay), "--far needs a --delay"),
        (is_slow and sites, "--sites excludes --slow; put the member at a distant site"),
        (is_slow and options.far, "--slow needs equally distant proposers; leave out --far"),
        (
            is_slow and max(options.keys) > 1,
            "--slow delays the coordinator of one key; leave out --keys",
        ),
        (is_slow and not any(options.conflicts), "--slow needs a contended key; raise --conflicts"),
        (
            options.docs and repetitions < MIN_RUNS,
            f"--docs needs at least {MIN_RUNS} --repetitions",
        ),
        (
            options.docs and {*strategies, against} - {*table.MEANINGS, None},
            "--docs publishes only built-in strategies; use --plot or --json",
        ),
        (len({*files}) < len(files), "--trace, --csv and the file of the plot must all differ"),
        (sites and sites.resolve() in files, "an output would overwrite the file of --sites"),
        (simulate and options.seconds, "a simulated duel lasts --round-trips, not --seconds"),
        (simulate and _has_etcd(*strategies), "--simulate cannot run etcd"),
        (options.cluster and _has_etcd(*strategies), "--cluster cannot run etcd"),
        (
            not simulate and options.round_trips,
            "--round-trips needs --simulate; a real duel has --seconds",
        ),
        (not simulate and options.jitter is not None, "--jitter needs --simulate"),
        (against and _has_etcd(against, *strategies), "--against cannot mix etcd and paxoskv"),
        (
            2 * max(options.down) >= min(options.acceptors),
            f"--down {max(options.down)} leaves no majority of {min(options.acceptors)} "
            + ("--members" if sites else "--acceptors"),
        ),
    ):
        if is_wrong:
            raise click.UsageError(problem)


def _plan(options: Options, geography: Geography | None, *swept: Any) -> Plan:
    acceptors, delay_ms, keys, down, slow_ms, conflicts, rate = swept
    trips = options.round_trips or max(ROUND_TRIPS, WARM_UP_TRIPS * max(options.proposers))
    plan = Plan(
        options.proposers,
        options.strategies,
        acceptors=acceptors,
        seconds=options.seconds or SECONDS,
        keys=keys,
        delay_ms=delay_ms,
        far=options.far,
        repetitions=options.repetitions or 1,
        down=down,
        against=options.against,
        work_ms=options.work,
        pause_ms=options.pause,
        seed=(options.seed or 0) if options.simulate else options.seed,
        jitter_ms=options.jitter or 0.0,
        conflicts=conflicts,
        rate=rate,
        simulated=options.simulate,
        geography=geography,
        slow_ms=slow_ms,
        relayed=any(options.slow),
    )
    return replace(plan, seconds=trips * plan.round_trip) if plan.simulated else plan


def _target(options: Options) -> Target:
    """Return what ``--cluster`` and its options describe, or refuse them."""
    host = re.sub(r"[^\w.-]", "-", socket.gethostname()) or "localhost"
    name, prefix = host if options.name is None else options.name, options.prefix
    if not re.fullmatch(r"[\w.-]{1,255}", name):
        raise click.UsageError(f"--name takes letters, digits, dots and hyphens, not {name!r}")
    if not prefix.endswith("/") or prefix.startswith(".gateway/"):
        raise click.UsageError("--prefix must end with a slash, and lie outside .gateway/")
    tls = options.ca_file, options.cert_file, options.key_file
    _params.certificates(reloading_context, *tls)
    shared = {f"--{each}": getattr(options, each) for each in _SHARED} | {
        "--strategy": options.strategies,
        "--seconds": options.seconds or SECONDS,
        "the release of paxoskv": paxoskv.__version__,
        "the duel's code": _digest([*options.strategies, options.against or ""]),
    }
    terms = {each: _text(value) for each, value in shared.items()}
    addresses, files = [*map(str, options.cluster)], [str(each) for each in tls if each]
    return Target(addresses, files, prefix, options.machines, name, options.wait, terms)


def _text(value: object) -> str:
    if isinstance(value, tuple):
        return ",".join(map(_text, value)) or _text(None)
    return "unset" if value is None else f"{value:.15g}" if isinstance(value, float) else str(value)


def _digest(strategies: Iterable[str]) -> str:
    """Return a short hash of this package, and of the files of a user's strategies."""
    files = sorted(Path(__file__).parent.glob("*.py"))
    files += [path_of(each) for each in strategies if ":" in each]
    code = b"".join(each.read_bytes() for each in files)
    return sha256(code.replace(b"\r\n", b"\n")).hexdigest()[:8]


def _geography(file: Path | None, members: str | None, clients: str | None) -> Geography | None:
    """Return what ``--sites``, ``--members`` and ``--clients`` describe, or refuse them."""
    if file is None:
        if members is not None or clients is not None:
            raise click.UsageError("--members and --clients need --sites")
        return None
    for option in "delay", "far", "acceptors":
        if click.get_current_context().get_parameter_source(option) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"--sites and its --members exclude --{option}")

    def warn(problem: str) -> None:
        if members is None:  # otherwise, only the sites that the user names take part
            click.echo(
                f"Warning: --sites {file}: {problem}, and gets a member. "
                "If that is a mistake, correct the table, or choose the sites with --members.",
                err=True,
            )

    try:
        known = sites_file.read(file, warn)
    except (sites_file.SitesError, OSError) as error:
        raise click.UsageError(f"--sites {file}: {error}") from None

    def named(option: str, value: str | None, default: Iterable[str]) -> tuple[str, ...]:
        if value is None:
            return tuple(default)
        # A name with a comma is quoted, as in the file.
        (names,) = csv.reader([sites_file.normalized(value)], skipinitialspace=True)
        for name in (found := tuple(map(str.strip, names or [""]))):
            if name not in known:
                raise click.UsageError(f"{option}: {name!r} is not one of {str([*known])[1:-1]}")
        return found

    places = named("--members", members, known)
    if len(places) > MAX_ACCEPTORS:
        raise click.UsageError(f"name at most {MAX_ACCEPTORS} --members, not {len(places)}")
    geography = Geography(known, places, named("--clients", clients, dict.fromkeys(places)))
    for one, other in product((*places, *geography.clients), places):
        if other not in known[one]:
            raise click.UsageError(
                f"--sites {file}: there is no round trip between {one!r} and {other!r}; "
                "add it, or choose other --members and --clients. A 0 needs both directions"
            )
        if geography.round_trip_ms(one, other) > 2 * MAX_DELAY_MS:
            raise click.UsageError(
                f"--sites {file}: the round trip between {one!r} and {other!r} is "
                f"{geography.round_trip_ms(one, other):g} ms; the limit is {2 * MAX_DELAY_MS:g}"
            )
    return geography


def _has_etcd(*strategies: str) -> bool:
    return any(each in ETCD_STRATEGIES for each in strategies)


def _available(asked: tuple[str, ...]) -> tuple[str, ...]:
    """Return the strategies to measure. It is an error if etcd is asked for by name and missing."""
    if asked and not _has_etcd(*asked):
        return asked
    missing = Etcd().missing()
    if not missing:
        return asked or (*DEFAULT_STRATEGIES, ETCD)
    if asked:
        raise click.ClickException(missing.replace("is skipped", "cannot be measured"))
    say(missing)
    return DEFAULT_STRATEGIES
