"""The command line of ``.ci/release``, and its summary."""

from __future__ import annotations

import fcntl
import re
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from .attempt import kill_leftovers
from .memory import PASSED, Memory
from .run import Run, say
from .steps import Kind, Step


def main(steps: Sequence[Step], root: Path, prepare: Callable[[Path], None]) -> int:
    """Return 0 if the chosen steps have passed. ``prepare`` may install into the given folder."""
    parser = ArgumentParser(description="Check what CI leaves out. See CONTRIBUTING.md.")
    parser.add_argument("names", nargs="*", metavar="STEP", help="run only these steps")
    parser.add_argument("--list", action="store_true", help="only show the results so far")
    parser.add_argument("--soak", action="store_true", help="run what a release leaves out")
    parser.add_argument("--all", action="store_true", help="run the release's and the soak's steps")
    parser.add_argument("--keep-going", action="store_true", help="go on after a failure")
    options = parser.parse_args()
    if unknown := {*options.names} - {each.name for each in steps}:
        parser.error(f"no step is called {', '.join(sorted(unknown))}; see --list")
    chosen = [each for each in steps if _is_chosen(each, options)]
    memory = Memory(root)
    if options.list:
        say("\n".join(_summary(steps, memory)))
        return 0
    with (memory.folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            parser.exit(2, "a release is already running in this clone; --list shows its results\n")
        for step in steps:
            kill_leftovers(step, memory)
        if not all(map(memory.has_passed, chosen)):
            prepare(memory.folder)
            Run(memory, keep_going=options.keep_going).all(chosen)
        say("\n".join(["", *_summary(steps, memory)]))
        return 0 if all(map(memory.has_passed, chosen)) else 1


def _is_chosen(step: Step, options: Namespace) -> bool:
    wanted = {
        "release": options.all or not (options.soak or options.names),
        "soak": options.all or options.soak,
    }
    return step.name in options.names or wanted.get(_group(step), False)


def _group(step: Step) -> str:
    return "figures" if step.kind is Kind.ALONE else "soak" if step.is_soak else "release"


def _summary(steps: Sequence[Step], memory: Memory) -> Iterator[str]:
    row = "{:18} {:11} {:>7} {:>7} {:>7}  {}".format
    yield row("step", "result", "time", "CPU", "skipped", "command")
    for group in dict.fromkeys(map(_group, steps)):
        outcomes = [(step, memory.outcome(step)) for step in steps if _group(step) == group]
        for step, last in outcomes:
            skipped = sum(int(re.findall(r"\d+", each)[0]) for each in last.skips)
            command = step.command_with(last.seed) if last.digest else step.command
            times = f"{last.seconds:.0f} s", f"{last.cpu:.0f} s"
            yield row(step.name, last.result, *times, skipped, command)
        for step, last in outcomes:
            yield from (f"skipped in {step.name}: {each}" for each in last.skips)
        passed = sum(last.result == PASSED for _, last in outcomes)
        cpu = sum(last.cpu for _, last in outcomes)
        yield f"{group}: {passed} of {len(outcomes)} steps have passed; {cpu:.0f} s of CPU time\n"
    yield f"The logs are in {memory.folder}."
