"""Runs one job after the other, until a time limit."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress

import trio

from paxoskv._base.tasks import unwrapped

from .jobs import Job

CLEAN_UP_SECONDS = 30
"""How long an interrupted job may take to end its own processes, before it is killed."""


def repeat(job: Job) -> str:
    """Return the job as a command for a shell."""
    return shlex.join(["python", *job])


async def soak(
    jobs: Iterable[Job], seconds: float, say: Callable[[str], None]
) -> tuple[list[Job], list[Job]]:
    """Return the jobs that have passed, and those that have failed. Ctrl-C ends the run early."""
    passed: list[Job] = []
    failed: list[Job] = []
    with suppress(KeyboardInterrupt), unwrapped(), trio.move_on_after(seconds):
        for job in jobs:
            say(repeat(job))
            began = trio.current_time()
            done = await trio.run_process(
                [sys.executable, *job],
                capture_stdout=True,
                stderr=subprocess.STDOUT,
                check=False,
                start_new_session=True,
                deliver_cancel=_interrupt,
            )
            if done.returncode:
                say(done.stdout.decode(errors="replace"))
            (failed if done.returncode else passed).append(job)
            verdict = "FAILED" if done.returncode else "passed"
            say(f"  {verdict} in {trio.current_time() - began:.0f} s")
    return passed, failed


async def _interrupt(process: trio.Process) -> None:
    """Press Ctrl-C first: a job's servers have process groups of their own, which only it knows."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGINT)
        await trio.sleep(CLEAN_UP_SECONDS)
        os.killpg(process.pid, signal.SIGKILL)
