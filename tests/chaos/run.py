"""A whole run: starts everything, lets the nemesis at it, heals it, reads it all, and checks it."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from paxoskv import KV, PaxosKVError, open_kv
from tests.linearizability.history import (
    Operation,
    Recorder,
    append_to,
    operations,
    read_events,
)
from tests.linearizability.holds import Hold, check_holds, holds
from tests.linearizability.versions import check

from .cluster import open_cluster
from .holder import LOCK
from .machines import Client, ending
from .nemesis import Nemesis
from .reader import read_all

LAST_CALLS = 30.0
"""Seconds within which each client must end its last calls, once all is healed."""

READ_TIMEOUT = 20.0
"""Seconds that a call of the last reader may take."""

PROGRESS = 5.0
"""Seconds between two lines that say how far the run is."""


@dataclass(frozen=True)
class Result:
    """The result of a run.

    Attributes:
        problems: what is wrong; empty if nothing is.
        history: the calls of the clients and of the last reader.
        holds: the blocks that held a lock, or kept a value.
        faults: how often there was each fault.
        recovery: seconds from the healing to the last client's last write.
        interrupted: whether a signal ended it early.
    """

    problems: list[str]
    history: list[Operation]
    holds: list[Hold]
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
    say: Callable[[str], None],
) -> Result:
    """Run a cluster and its clients under faults, and check what the clients were told.

    All processes end with this call, also when SIGINT or SIGTERM ends it early.

    Args:
        scratch: a directory, which receives the histories as lines of JSON, the logs, and the
            directories of the acceptors.
        acceptors: how many acceptors to run.
        clients: how many clients to run.
        seconds: for how long there are faults.
        seed: decides what is done to whom.
        say: called with lines that tell how far the run is.
    """
    problems: list[str] = []
    faults: Counter[str] = Counter()
    recovery = 0.0
    async with _until_signal() as interrupted, open_cluster(scratch, acceptors) as cluster:
        callers = [
            Client(f"c{each}", cluster.addresses, scratch, cluster.nursery)
            for each in range(clients)
        ]
        async with ending(callers):
            for number, caller in enumerate(callers):
                await caller.start(seed * 1000 + number)
            log = scratch / "faults.log"
            nemesis = Nemesis(cluster, callers, faults, log, seed, longest=seconds / 4)
            async with trio.open_nursery() as talk:
                talk.start_soon(_progress, faults, seconds, say)
                await nemesis.run(seconds)
                talk.cancel_scope.cancel()
            problems += nemesis.problems
            say("all is healed")
            healed = trio.current_time()
            for caller in callers:
                caller.signal(signal.SIGTERM)
            for caller in callers:
                problems += await _goodbye(caller)
            recovery = trio.current_time() - healed
        problems += await _last_reader(scratch, cluster.addresses)
        for acceptor in cluster.acceptors:
            if not acceptor.runs:
                problems.append(f"an acceptor ended by itself: {acceptor.log.stem}")
    history = operations(read_events(sorted(scratch.glob("*.jsonl"))))
    held = holds(read_events(sorted(scratch.glob("*.holds"))))
    if not interrupted.is_set():
        problems += check(history)
        problems += check_holds(held)
    return Result(problems, history, held, faults, recovery, interrupted.is_set())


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


async def _last_reader(scratch: Path, addresses: list[str]) -> list[str]:
    """Read all that the histories in ``scratch`` show, add a history of that, return problems."""
    history = operations(read_events(sorted(scratch.glob("*.jsonl"))))
    problems: list[str] = []
    with append_to(scratch / "reader.jsonl") as write:
        recorder = Recorder("reader", time.monotonic, write)
        try:
            async with open_kv(addresses, timeout=READ_TIMEOUT) as kv:
                await read_all(kv, recorder, history)
                problems += await _left_behind(kv)
        except* PaxosKVError as errors:
            problems += [f"the last reader: {error}" for error in errors.exceptions]
    return problems


async def _left_behind(kv: KV) -> list[str]:
    """Wait until all that clients held has expired, or return that as a problem."""
    with trio.move_on_after(LAST_CALLS):
        while [entry async for entry in kv.scan(LOCK)]:  # noqa: ASYNC110
            await trio.sleep(0.1)
        return []
    return [f"it never expires: {entry}" async for entry in kv.scan(LOCK)]


async def _progress(faults: Mapping[str, int], seconds: float, say: Callable[[str], None]) -> None:
    began = trio.current_time()
    while True:
        await trio.sleep(PROGRESS)
        done = ", ".join(f"{count} {what}" for what, count in sorted(faults.items()))
        say(f"{trio.current_time() - began:.0f} of {seconds:g} s: {done}")


async def _goodbye(caller: Client) -> list[str]:
    """Wait until a client has ended, and return what was wrong with that."""
    with trio.move_on_after(LAST_CALLS):
        if code := await caller.process.wait():
            return [f"a client ended with {code}: {caller.said.decode()}"]
        return []
    return [f"a client did not end its last calls within {LAST_CALLS} s: {caller.log.stem}"]
