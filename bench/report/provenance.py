"""Where a figure comes from, and whether it may be published."""

from __future__ import annotations

import json
import math
import shlex
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import click

import paxoskv

from . import OURS, Record, by_workload, label, load
from .machine import sentence

MIN_RUNS: Final = 3
"""The fewest runs whose median is published."""

QUIET_PERCENT: Final = 5
"""If other processes used more of the CPUs than this, the page says so under the table."""

PROGRAM: Final = "python -m bench"


class RememberingGroup(click.Group):
    """A group of commands that keeps its arguments for :func:`command_line`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[__name__] = f"{PROGRAM} {shlex.join(args)}"
        return super().parse_args(ctx, args)


def command_line() -> str:
    """Return the command that is running, as it was given."""
    return str(click.get_current_context().meta[__name__])


class Measurement(NamedTuple):
    """What one result file has of one workload.

    Attributes:
        command: the command that made the file.
        complete: whether that command measured all of the workload.
    """

    workload: str
    records: Sequence[Record]
    machine: dict[str, str]
    command: str
    complete: bool
    path: Path

    @property
    def runs(self) -> int:
        """The number of runs of the figure that has the fewest."""
        return min(Counter((label(one), one.get("system", OURS)) for one in self.records).values())

    @property
    def objection(self) -> str:
        """Why it must not be published; "" if it may."""
        if (release := self.machine.get("paxoskv", "?")) != paxoskv.__version__:
            return f"it is of paxoskv {release}, and this is {paxoskv.__version__}"
        if not self.complete:
            return "only a part of it was measured"
        if self.runs < MIN_RUNS:
            return f"it has {self.runs} of the {MIN_RUNS} runs that a figure needs"
        if any(math.isnan(record.get("clients", 0)) for record in self.records):
            return "a run completed no call"  # so it has no figures, and there is no median
        return ""


def measurements(path: Path) -> list[Measurement]:
    """Return the workloads in a result file.

    Raises:
        ValueError: it is not a result file.
    """
    try:
        machine, records = load(path)
        stored = json.loads(path.read_text())
    except (ValueError, KeyError, TypeError):
        raise ValueError(f"{path} is not a result of `{PROGRAM}`") from None
    return [
        Measurement(
            workload,
            own,
            machine,
            stored.get("command") or f"{PROGRAM} full --only {workload}",  # 0.3 did not record it
            workload not in stored.get("incomplete", ()),
            path,
        )
        for workload, own in by_workload(records).items()
    ]


def latest(found: Iterable[Measurement]) -> list[Measurement]:
    """Return the last measurement of each workload.

    Raises:
        ValueError: these come from different machines.
    """
    chosen = [*{each.workload: each for each in found}.values()]
    for each in chosen:
        its, first = sentence(each.machine), sentence(chosen[0].machine)
        if its != first:
            raise ValueError(
                f"{each.path} is of {its}, and others are of {first}; "
                "name the results of one machine with --result"
            )
    return chosen


def source(command: str, runs: int, others: float | None) -> str:
    """Return the line under a table. ``others`` is the CPU share of other processes, in percent."""
    text = f"`{command}`: {'one run' if runs == 1 else f'medians of {runs} runs'}."
    return f"{text} {busy_note(others or 0)}".strip()


def busy_note(others: float) -> str:
    """Return a sentence on the CPU share of other processes, in percent; "" if it is small."""
    is_busy = round(others) > QUIET_PERCENT
    return f"Other processes used {others:.0f} % of the CPUs." if is_busy else ""
