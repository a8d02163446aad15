"""Where a figure comes from."""

from __future__ import annotations

import shlex
from typing import Final

import click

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


def source(command: str, runs: int, others: float) -> str:
    """Return the line under a table. ``others`` is the CPU share of other processes, in percent."""
    text = f"`{command}`: {'one run' if runs == 1 else f'medians of {runs} runs'}."
    return f"{text} {busy_note(others)}".strip()


def busy_note(others: float) -> str:
    """Return a sentence on the CPU share of other processes, in percent; "" if it is small."""
    is_busy = round(others) > QUIET_PERCENT
    return f"Other processes used {others:.0f} % of the CPUs." if is_busy else ""
