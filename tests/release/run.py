"""Runs the steps that have not passed yet, as many at a time as their kinds allow."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from contextlib import suppress

from .attempt import Attempt
from .memory import PASSED, Memory, Outcome
from .steps import Kind, Step

_POLL_SECONDS = 0.05


def say(text: str) -> None:
    with suppress(OSError):  # the terminal may have hung up
        print(text, flush=True)


class Run:
    """After a failure, the running steps finish, and others begin only with ``keep_going``.

    A signal interrupts the running steps, and starts no others.
    """

    def __init__(self, memory: Memory, *, keep_going: bool) -> None:
        self._memory, self._keep_going = memory, keep_going
        self._is_stopped = False
        for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
            if (number, signal.getsignal(number)) != (signal.SIGHUP, signal.SIG_IGN):  # nohup
                signal.signal(number, self._stop)

    def _stop(self, *_: object) -> None:
        self._is_stopped = True

    def all(self, steps: Sequence[Step]) -> None:
        """Begin the steps of each kind in their order."""
        shared = [each for each in steps if each.kind is not Kind.ALONE]
        self._run(shared)
        may_run = all(map(self._memory.has_passed, shared))
        for step in steps:
            if step.kind is not Kind.ALONE or self._is_stopped:
                continue
            if may_run:
                self._run([step])
            elif not self._memory.has_passed(step):
                self._memory.save(step, Outcome("SKIPPED", self._memory.seed(step)))
                say(f"{step.name} is skipped until all other steps have passed")

    def _run(self, steps: Sequence[Step]) -> None:
        waiting = [each for each in steps if not self._memory.has_passed(each)]
        running: list[Attempt] = []
        try:
            while running or (waiting and not self._is_stopped):
                for step in [*waiting]:
                    if not self._is_stopped and _has_room(step, running):
                        waiting.remove(step)
                        running.append(Attempt(step, self._memory))
                        say(f"{time.strftime('%X')} {step.name} begins: {running[-1].command}")
                time.sleep(_POLL_SECONDS)
                for attempt in [*running]:
                    if self._is_stopped:
                        attempt.stop("interrupted")
                    if outcome := attempt.poll():
                        running.remove(attempt)
                        say(f"{time.strftime('%X')} {attempt.step.name}: {outcome.result}")
                        if outcome.result != PASSED and waiting and not self._keep_going:
                            waiting.clear()
                            say(f"no further step begins; see {self._memory.log(attempt.step)}")
        finally:
            for attempt in running:
                attempt.kill()


def _has_room(step: Step, running: Sequence[Attempt]) -> bool:
    most = (os.cpu_count() or 1) if step.kind is Kind.COMPUTES else 1
    return sum(each.step.kind is step.kind for each in running) < most
