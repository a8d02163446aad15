"""Load on a cluster: :class:`Load` describes it, and :func:`run` has client processes generate it.

A client process of any system gets the load as options (:func:`options`), connects, prints the line
``ready``, waits for a line on standard input, and makes the calls. Then it writes float64 numbers
to standard output: the number of failed calls and, for each other call, its completion time, its
latency, and the caller that made it (:func:`write_samples`).
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from array import array
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Literal, Protocol, cast, get_args

import trio

from .usage import Usage, usage

Scan = Literal["scan-10k-disk", "scan-limit-10-disk"]
"""The scans of 10,000 keys, which another client has written twice. A process has one caller.

- ``scan-10k-disk``: read all of them. The figures are per key.
- ``scan-limit-10-disk``: read the ten keys that follow a random one; in etcd, with a range request.
"""

SCANS: tuple[Scan, ...] = get_args(Scan)

Operation = Literal["set", "put", "get", "overwrite", "lock", Scan]
"""What a call does:

- ``set``: write version 0 of a new key.
- ``put``: put to a new key.
- ``get``: read the latest version of the caller's own key, which never changes.
- ``overwrite``: put to one key that all callers share.
- ``lock``: wait for a lock that all callers want, hold it, and release it. Each caller is
  a process. Its sample is the time for which it held the lock, up to the call that releases it.
"""

Client = Literal["", "trio", "sync", "go", "leader", "aetcd"]
"""Which client makes the calls:

- "": the usual client of each system.
- ``trio``, ``sync``: paxoskv's ``open_kv``, or its blocking wrapper.
- ``go``: etcd's Go client, which spreads its calls over all members.
- ``leader``: the same, connected only to the leader.
- ``aetcd``: a Python client of etcd, connected to the leader.
"""

SHARED_KEY = "shared"
"""The key of ``overwrite``."""

HOLD = 0.02
"""Seconds for which a lock is held by default: long enough for the last holder to queue again."""

READY_TIMEOUT = 300.0
"""Seconds until a client process must have connected and written what it is to read."""

EXIT_TIMEOUT = 60.0
"""Seconds that a client process may take beyond the time of its load."""

COOL_DOWN = 0.1
"""Seconds that callers continue after the measurement, so that all are active until its end."""


@dataclass(frozen=True)
class Load:
    """What the callers of one or more client processes do.

    Attributes:
        operation: what each call does.
        callers: how many there are in all processes. Each makes one call after the other.
        seconds: how long they are measured.
        processes: how many client processes share the callers.
        warm_up: for how many seconds they make calls before that.
        size: the size of a value, in bytes.
        name: the prefix of the keys that callers do not share.
        client: which client makes the calls.
        hold: for how many seconds a lock is held.
        certificates: in a client process, the directory of its TLS files; "": no TLS.
    """

    operation: Operation
    callers: int = 1
    seconds: float = 1.0
    processes: int = 1
    warm_up: float = 0.3
    size: int = 100
    name: str = "load"
    client: Client = ""
    hold: float = HOLD
    certificates: str = ""


@dataclass(frozen=True)
class Measured:
    """What was measured under a load.

    The calls that were completed in the measured time have an item in each of three columns.

    Attributes:
        began: when the measured time began, in seconds since the epoch.
        seconds: how long it was.
        completed: when each call was completed, in seconds since the epoch.
        took: the latency of each call, in seconds.
        by: the number of its caller.
        callers: how many callers there were.
        errors: how many calls failed, those of the warm-up included.
        used: the CPU time that members and clients used in the measured time.
    """

    began: float
    seconds: float
    completed: Sequence[float]
    took: Sequence[float]
    by: Sequence[float]
    callers: int
    errors: int = 0
    used: Usage = field(default_factory=Usage)

    @property
    def ended(self) -> float:
        """When the measured time ended, in seconds since the epoch."""
        return self.began + self.seconds


class Target(Protocol):
    """What a load needs of a cluster."""

    def client(self, load: Load) -> list[str]:
        """Return the command of a client process, without the :func:`options` of the load."""

    @property
    def pids(self) -> list[int]:
        """The process ids of the members that run."""


def options(load: Load) -> list[str]:
    """Return a load as options for a client process."""
    return [
        f"--operation={load.operation}",
        f"--callers={load.callers}",
        f"--seconds={load.warm_up + load.seconds + COOL_DOWN}",
        f"--size={load.size}",
        f"--name={load.name}",
        f"--hold={load.hold}",
    ]


def parse(arguments: Sequence[str]) -> tuple[Load, list[str]]:
    """Read the arguments of a client process: its load, and the addresses of the cluster."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--operation", choices=get_args(Operation), required=True)
    parser.add_argument("--callers", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--size", type=int, required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--hold", type=float, default=HOLD)
    parser.add_argument("--certificates", default="")
    parser.add_argument("--addresses", required=True)
    given = vars(parser.parse_args(arguments))
    addresses = cast("str", given.pop("addresses")).split(",")
    return Load(**given, warm_up=0), addresses


def wait_for_go() -> None:
    """Say that this client process is ready, and wait until it may begin."""
    print("ready", flush=True)
    sys.stdin.readline()


def write_samples(samples: array[float], errors: int) -> None:
    """Write the result of this client process.

    Args:
        samples: three numbers for each call that did not fail: when it was completed, in seconds
            since the epoch, how many seconds it took, and the number of its caller.
        errors: how many calls failed.
    """
    sys.stdout.buffer.write(array("d", [errors]).tobytes() + samples.tobytes())
    sys.stdout.buffer.flush()


async def run(
    target: Target,
    load: Load,
    meanwhile: Callable[[], Awaitable[None]] | None = None,
) -> Measured:
    """Let client processes put a load on a cluster, and measure it.

    Args:
        target: the cluster.
        load: the load.
        meanwhile: starts when the measurement begins, and runs concurrently with the load.

    Raises:
        RuntimeError: a client process failed.
        trio.TooSlowError: a client process took too long.
    """
    processes: list[trio.Process] = []
    outputs: list[bytes] = [b""] * load.processes
    try:
        for number in range(load.processes):
            share = replace(
                load, callers=load.callers // load.processes, name=f"{load.name}-{number}"
            )
            process = await trio.lowlevel.open_process(
                [*target.client(share), *options(share)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            processes.append(process)
        with trio.fail_after(READY_TIMEOUT):
            for process in processes:
                await _until_ready(process)

        async def collect(number: int) -> None:
            stdout = processes[number].stdout
            assert stdout is not None
            outputs[number] = b"".join([chunk async for chunk in stdout])

        with trio.fail_after(load.warm_up + load.seconds + EXIT_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for number, process in enumerate(processes):
                    assert process.stdin is not None
                    with suppress(trio.BrokenResourceError):  # reported by its exit code
                        await process.stdin.send_all(b"go\n")
                    nursery.start_soon(collect, number)
                await trio.sleep(load.warm_up)
                pids = [process.pid for process in processes]
                began = time.time()
                before = usage(target.pids, pids)
                if meanwhile is not None:
                    nursery.start_soon(meanwhile)
                await trio.sleep(load.seconds)
                used = usage(target.pids, pids) - before
            for process in processes:
                if await process.wait() != 0:
                    raise RuntimeError(f"a client of {type(target).__name__} failed")
    finally:
        with trio.CancelScope(shield=True):
            for process in processes:
                process.kill()
                await process.wait()
    return measured(load, outputs, began, used)


async def _until_ready(process: trio.Process) -> None:
    """Wait until a client process has printed ``ready``, and nothing else."""
    assert process.stdout is not None
    text = b""
    while not text.endswith(b"\n"):
        data = await process.stdout.receive_some()
        if not data:
            raise RuntimeError(f"a client process ended with {await process.wait()}")
        text += data


def measured(load: Load, outputs: Sequence[bytes], began: float, used: Usage) -> Measured:
    """Merge the output of the client processes, and keep the calls of the measured interval."""
    completed, took, by = array("d"), array("d"), array("d")
    callers = load.callers // load.processes
    errors = 0
    for number, output in enumerate(outputs):
        numbers = array("d", output)
        errors += int(numbers[0])
        inside = [began <= at <= began + load.seconds for at in numbers[1::3]]
        completed.extend(compress(numbers[1::3], inside))
        took.extend(compress(numbers[2::3], inside))
        by.extend(number * callers + caller for caller in compress(numbers[3::3], inside))
    return Measured(
        began, load.seconds, completed, took, by, callers * load.processes, errors, used
    )
