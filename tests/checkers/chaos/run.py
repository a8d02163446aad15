"""A whole run: starts everything, lets the nemesis at it, heals it, reads it all, and checks it."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import trio

from paxoskv import PaxosKVError
from tests.checkers.linearizability.history import (
    Operation,
    Recorder,
    append_to,
    operations,
    read_events,
)
from tests.checkers.linearizability.holds import Hold, check_holds, check_permits, holds
from tests.checkers.linearizability.versions import check

from . import audit, bank, checks
from .backups import Backups
from .claims import check_claims
from .client import Spec
from .cluster import Cluster, open_cluster
from .features import APIS, Feature, Features
from .gateways import Gateways
from .keys import MARKER, PERMITS, SEMAPHORE
from .machines import Client, ending
from .nemesis import Nemesis
from .purges import Purges
from .reader import read_all
from .scraper import scrape
from .strays import SHARED
from .tenants import Tenants
from .transfers import transfer
from .volumes import check_halt

PROGRESS = 5.0
"""Seconds between two lines that say how far the run is."""


@dataclass(frozen=True)
class Result:
    """The result of a run.

    Attributes:
        problems: what is wrong; empty if nothing is.
        history: the calls of the clients and of the last reader.
        holds: the blocks that held a lock, or kept a value.
        http: how many steps of each kind the clients of the gateways have completed.
        steps: the same for the other features, such as the tenants' additions.
        faults: how often there was each fault.
        recovery: seconds from the healing to the last client's goodbye.
        interrupted: whether a signal ended it early.
    """

    problems: list[str]
    history: list[Operation]
    holds: list[Hold]
    http: Mapping[str, int]
    steps: Mapping[str, int]
    faults: Mapping[str, int]
    recovery: float
    interrupted: bool


async def run(
    scratch: Path,
    *,
    acceptors: int,
    clients: int,
    seconds: float,
    seed: int,
    features: Features,
    say: Callable[[str], None],
    exhaustive: bool = False,
    down: int = 0,
) -> Result:
    """Run a cluster and its clients under faults, and check what the clients were told.

    All processes end with this call, also when SIGINT or SIGTERM ends it early.

    Args:
        scratch: a directory, which receives the histories as lines of JSON, the logs, and the
            directories of the acceptors.
        acceptors: how many acceptors to run.
        clients: how many clients to run.
        seconds: for how long there are faults; longer if too few calls succeed during them.
        seed: decides what is done to whom.
        features: what the run combines.
        say: called with lines that tell how far the run is.
        exhaustive: whether faults go on beyond ``seconds`` until each kind has happened.
        down: how many members stay down from the first fault until the healing.
    """
    problems: list[str] = []
    faults: Counter[str] = Counter()
    http: Counter[str] = Counter()
    steps: Counter[str] = Counter()
    recovery = 0.0
    async with (
        _until_signal() as interrupted,
        open_cluster(scratch, acceptors, features, seed) as cluster,
    ):
        if cluster.regions:
            say(str(cluster.regions.geography))
        if cluster.slowness >= 2:
            say(f"the machine is busy: all goes {cluster.slowness:.0f} times slower")
        await _write_permanent(scratch, cluster)
        callers = _clients(scratch, cluster, clients, features, seed)
        backups = Backups(scratch, cluster)
        rng = Random(f"{seed} purges")
        purges = Purges(rng, cluster.open_kv, problems.append, steps, marker=MARKER)
        tenants = Tenants(Random(f"{seed} tenants"), problems.append, steps)
        gateways = Gateways(scratch, cluster, features, seed)
        async with ending([*callers, backups.command]):
            await _all(
                partial(each.start, seed * 1000 + n, cluster.slowness)
                for n, each in enumerate(callers)
            )
            log = scratch / "faults.log"
            nemesis = Nemesis(
                cluster,
                callers,
                gateways.machines,
                features,
                faults,
                log,
                seed,
                longest=seconds / 4,
                down=down,
            )
            # The gateways' teller says goodbye last. It reads and writes in separate requests, and
            # so could starve for as long as the other tellers work.
            async with gateways.running():
                async with (
                    backups.running(Feature.BACKUPS in features),
                    trio.open_nursery() as talk,
                ):
                    talk.start_soon(_progress, faults, seconds, say)
                    if Feature.METRICS in features:
                        talk.start_soon(scrape, cluster.made, problems)
                    if Feature.TRANSFERS in features:
                        talk.start_soon(transfer, cluster, seed, problems)
                    if Feature.TENANTS in features:
                        talk.start_soon(tenants.run, cluster.open_kv, MARKER)
                    if Feature.PURGES in features:
                        talk.start_soon(purges.run)
                    await nemesis.run(seconds, exhaustive=exhaustive)
                    if not nemesis.problems:
                        await nemesis.go_on(
                            lambda: checks.idleness(_history(scratch), nemesis.periods)
                        )
                    await nemesis.start(*nemesis.dead)
                    talk.cancel_scope.cancel()
                if steps:
                    say("besides: " + ", ".join(f"{count} {what}" for what, count in steps.items()))
                say("all is healed")
                gateways.finish()
                healed = trio.current_time()
                await _all(caller.finish for caller in callers)
                recovery = trio.current_time() - healed
            problems += nemesis.problems + gateways.check()
            http = gateways.clients.done
            if not any(caller.problems for caller in callers):  # else one may still watch
                problems += await checks.leftover_watches(cluster.acceptors)
            if Feature.METRICS in features:
                problems += await checks.unready(cluster.acceptors)
            await _all(caller.close for caller in callers)
        if Feature.TENANTS in features:
            async with cluster.open_kv() as kv:
                await tenants.finish(kv)
        if Feature.PURGES in features:
            await purges.finish()
        problems += await _last_reader(scratch, cluster)
        if Feature.VOLUMES in features and acceptors > 1 and not problems:
            options = cluster.client_options()
            problems += await check_halt(cluster.acceptors, cluster.command, options)
        machines = [*cluster.made, *cluster.strays.made, *callers, *gateways.machines]
        problems[:0] = [problem for machine in machines for problem in machine.problems]
    history = _history(scratch)
    held = holds(read_events(sorted(scratch.glob("*.holds"))))
    steps["direct reads"] = len([*read_events(scratch.glob("*.direct"))])
    steps.update(f"direct {each['end']}" for each in read_events(scratch.glob("*.ends")))
    steps["early Accepts"] = len([*read_events(scratch.glob("*.early"))])
    steps["pair votes"] = len([*read_events(scratch.glob("*.pairs"))])
    for each in read_events(scratch.glob("*.told")):
        steps[f"{each['call']} told of a winner"] += 1
        steps[f"{each['call']} told of their own win"] += each["has_won"]
    awaited = read_events(scratch.glob("*.awaited"))
    steps["awaited"] = len({(each["key"], each["ver"]) for each in awaited})
    jobs = [*read_events(sorted(scratch.glob("*.jobs")))]
    steps.update(f"jobs {each['event']}" for each in jobs)
    steps.update(bank.counts(read_events(scratch.glob("*.bank"))))
    audited = [*read_events(sorted(scratch.glob("*.audit")))]
    steps.update(audit.counts(audited))
    steps["backups"] = len(backups.made)
    if not interrupted.is_set():
        problems += checks.tracebacks(sorted(scratch.glob("*.log")))
        problems += checks.malformed_logs(cluster.made)
        problems += check(history)
        problems += checks.idleness(history, nemesis.periods)
        problems += check_holds(held)
        problems += check_permits(held, SEMAPHORE, PERMITS)
        problems += check_claims(jobs)
        problems += audit.check_audit(audited, has_purges=Feature.PURGES in features)
        problems += backups.check(history)
    return Result(problems, history, held, http, steps, faults, recovery, interrupted.is_set())


@asynccontextmanager
async def _until_signal() -> AsyncIterator[trio.Event]:
    """Cancel the block on SIGINT or SIGTERM; the event says whether there was one."""
    interrupted = trio.Event()

    async def wait() -> None:
        await anext(signals)
        interrupted.set()
        nursery.cancel_scope.cancel()

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            yield interrupted
            nursery.cancel_scope.cancel()


def _clients(
    scratch: Path, cluster: Cluster, count: int, features: Features, seed: int
) -> list[Client]:
    """Make the clients, which take the APIs of the run in turn."""
    apis = [each for each in APIS if each in features]
    tls = cluster.tls.directory and str(cluster.tls.directory)
    addresses = cluster.addresses
    spec = Spec("", str(scratch), seed, "", sorted(features), tls, addresses, len(addresses))
    clients = [
        Client(spec._replace(name=f"c{n}", api=apis[(seed + n) % len(apis)]), cluster.nursery)
        for n in range(count)
    ]
    if cluster.regions:
        for client in clients:
            client.source = cluster.regions.place_client()
    return clients


def _history(scratch: Path) -> list[Operation]:
    return operations(read_events(sorted(scratch.glob("*.jsonl"))))


async def _all(functions: Iterable[Callable[[], Awaitable[None]]]) -> None:
    async with trio.open_nursery() as nursery:
        for function in functions:
            nursery.start_soon(function)


async def _write_permanent(scratch: Path, cluster: Cluster) -> None:
    """Write the values that must stay throughout the run."""
    with append_to(scratch / "first.permanent") as write:
        async with cluster.open_kv() as kv:
            for key in [MARKER, *SHARED]:
                entry = await kv.put(key, ["stays"])
                write({"key": key, "ver": entry.ver, "val": entry.val})


async def _last_reader(scratch: Path, cluster: Cluster) -> list[str]:
    """Read all that the histories in ``scratch`` show, add a history of that, return problems."""
    history = _history(scratch)
    problems: list[str] = []
    with append_to(scratch / "reader.jsonl") as write:
        recorder = Recorder("reader", time.monotonic, write)
        try:
            async with cluster.open_kv() as kv:
                problems += await checks.unlearned(kv)
                await read_all(kv, recorder, history)
                problems += await checks.unexpired(kv)
                problems += await checks.lost_values(kv, read_events(scratch.glob("*.permanent")))
                problems += await checks.foreign_values(kv, history)
                books = await kv.get_many(bank.KEYS)
                problems += bank.check_bank(read_events(sorted(scratch.glob("*.bank"))), books)
        except* PaxosKVError as errors:
            problems.append(f"the last reader: {errors.exceptions[0]!r}")
    return problems


async def _progress(faults: Mapping[str, int], seconds: float, say: Callable[[str], None]) -> None:
    began = trio.current_time()
    while True:
        await trio.sleep(PROGRESS)
        done = ", ".join(f"{count} {what}" for what, count in sorted(faults.items()))
        say(f"{trio.current_time() - began:.0f} of {seconds:g} s: {done}")
