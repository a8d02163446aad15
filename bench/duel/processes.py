"""Starts proposer processes and talks to them, in the lines that :mod:`.proposer` describes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final

import trio

from bench.harness.progress import shown
from paxoskv._base.tasks import map_concurrently

from .proposer import ERROR
from .results import DuelError

PROPOSER: Final = (sys.executable, "-m", "bench.duel.proposer")
"""The command of a proposer process."""

START_DELAY: Final = 0.002
"""Seconds for each proposer between the signal to start and the start, so that all have it."""

REPLY_TIMEOUT: Final = 60.0
"""Seconds that a proposer process may take to get ready, and to report after the end."""


async def start_proposers(
    count: int, command: Sequence[str], stack: AsyncExitStack
) -> list[trio.Process]:
    """Start proposer processes, which are killed when the stack closes."""
    # The proposers stay in this directory, where the path of a user's strategy begins.
    paths = filter(None, [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")])
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
    processes = []
    for _ in range(count):
        process = await trio.lowlevel.open_process(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            start_new_session=True,  # Ctrl-C is for this process, which then ends the others
        )
        stack.push_async_callback(_kill, process)
        processes.append(process)
    return processes


async def _kill(process: trio.Process) -> None:
    assert process.stdio is not None
    process.kill()
    with trio.CancelScope(shield=True):
        await process.wait()
        await process.stdio.aclose()


async def ask_all(
    processes: Sequence[trio.Process], lines: Sequence[str], wait: float
) -> list[bytes]:
    """Send a line to each process, and return the line with which each replies.

    Raises:
        DuelError: one has failed or ended, or has not replied in ``wait`` seconds.
    """

    async def ask(number: int) -> bytes:
        stdio = processes[number].stdio
        assert stdio is not None
        with suppress(trio.BrokenResourceError):  # its exit code says more
            await stdio.send_all(f"{lines[number]}\n".encode())
        reply = bytearray()
        async for data in stdio:
            reply += data
            if reply.endswith(b"\n"):
                if reply.startswith(ERROR.encode()):
                    raise DuelError(json.loads(reply[len(ERROR) :]))
                return bytes(reply)
        raise DuelError(f"proposer {number} ended with code {await processes[number].wait()}")

    with trio.move_on_after(wait):
        return await map_concurrently(ask, range(len(processes)))
    raise DuelError(
        f"a proposer did not reply within {wait:.0f} s; is its cluster running? "
        "If the strategy is your own function, does that function return?"
    )


def lead(proposers: int) -> float:
    """Return the seconds from the signal to start to the start, in a duel of so many proposers."""
    return START_DELAY * (10 + proposers)


async def let_compete(
    processes: Sequence[trio.Process], proposers: int, seconds: float
) -> list[bytes]:
    """Start processes that are ready, and return the lines with their tallies.

    Args:
        proposers: how many take part, also on other machines.
        seconds: the length of the duel, with its warm-up.
    """
    began, start = trio.current_time(), str(time.time() + lead(proposers))
    async with shown(lambda: f"{trio.current_time() - began:.0f} of {seconds:.0f} s"):
        return await ask_all(processes, [start] * len(processes), seconds + REPLY_TIMEOUT)
