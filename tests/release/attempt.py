"""One execution of a step: its processes, and the verdict."""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from .memory import OUTDATED, PASSED, Memory, Outcome
from .steps import Kind, Step

CLEAN_UP_SECONDS = 30.0
"""How long an interrupted step may take to end its own processes, before they are killed."""

LIMIT_SECONDS = 3 * 3600.0
"""After this time, a step is taken to hang."""

_OWNER = "RELEASE_STEP"
"""Each process of a step inherits this variable, even if it leaves its parent and its group."""

_SKIPPED_TEST = re.compile(r"^SKIPPED (\[\d+\] .*)", re.MULTILINE)
_SKIPPED_STEP = re.compile(
    r"^nox > Session \S+ skipped"
    r"|^=* ?\d+ skipped(, \d+ (deselected|warnings?))* in "  # by pytest: no test has run
    r"|^[\w' ]+ is skipped[:,]",  # by `python -m bench`: a store is not installed
    re.MULTILINE,
)


class Attempt:
    """Starts a step. Its seed is saved first, so that even a crash keeps it."""

    def __init__(self, step: Step, memory: Memory) -> None:
        self.step = step
        self._memory = memory
        self._outcome = Outcome("unfinished", memory.seed(step), step.digest(memory.root))
        memory.save(step, self._outcome)
        self.command = step.command_with(self._outcome.seed)
        nice = ["nice", "-n", "19"] if step.kind is Kind.COMPUTES else []
        with memory.log(step).open("wb") as log:
            self._process = subprocess.Popen(
                [*nice, "bash", "-c", self.command],
                cwd=memory.root,
                env=os.environ | {_OWNER: str(memory.log(step)), "PYTHONUNBUFFERED": "1"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                process_group=0,  # not a session: Linux may apply `nice` only within each of those
            )
        self._began = time.monotonic()
        self._kill_at = math.inf
        self._stopped_as = ""

    def stop(self, result: str) -> None:
        """Press Ctrl-C, so that tests can remove their containers and mounts."""
        if not self._stopped_as:
            self._stopped_as, self._kill_at = result, time.monotonic() + CLEAN_UP_SECONDS
            self._signal(signal.SIGINT)

    def poll(self) -> Outcome | None:
        """Return the outcome, and save it, if the step has ended."""
        now, cpu = time.monotonic(), _cpu_of_children()
        if self._process.poll() is None and now < self._kill_at:
            if now > self._began + LIMIT_SECONDS:
                self.stop("TIMED OUT")
            return None
        self.kill()
        cpu = _cpu_of_children() - cpu
        output = self._memory.log(self.step).read_text(errors="replace")
        outcome = self._outcome._replace(
            result=self._result(output),
            seconds=now - self._began,
            skips=_SKIPPED_TEST.findall(output),
            cpu=cpu,
        )
        self._memory.save(self.step, outcome)
        return outcome

    def kill(self) -> None:
        """End whatever is left of the step."""
        self._signal(signal.SIGKILL)
        self._process.wait()
        kill_leftovers(self.step, self._memory)

    def _signal(self, number: int) -> None:
        with suppress(ProcessLookupError, PermissionError):  # the latter for zombies on macOS
            os.killpg(self._process.pid, number)

    def _result(self, output: str) -> str:
        if self._stopped_as:  # some commands exit with 0 after Ctrl-C
            return self._stopped_as
        if self._process.returncode:
            return "FAILED"
        if _SKIPPED_STEP.search(output):
            return "SKIPPED"
        return PASSED if self._outcome.digest == self.step.digest(self._memory.root) else OUTDATED


def _cpu_of_children() -> float:
    """Return their CPU seconds. A child's whole time is added at the moment when it is reaped."""
    times = os.times()
    return times.children_user + times.children_system


def kill_leftovers(step: Step, memory: Memory) -> None:
    """Kill the processes that a step has started in this clone, in this run or an earlier one."""
    mark = os.fsencode(f"{_OWNER}={memory.log(step)}")
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or belongs to another user
            if mark in (path / "environ").read_bytes().split(b"\0"):
                os.kill(int(path.name), signal.SIGKILL)
