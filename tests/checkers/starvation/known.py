"""Faults that the checker finds, and that the manual's page on regions states as limits.

Such mixes are still drawn, reported, and compared with the last release. But they fail the check
only if they also show another fault.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from .mixes import NEAR, Mix, Writer
from .named import LONDON, MIXES, TOKYO, WASHINGTON, worldwide
from .results import LOSES_LEASE, LOSES_WAIT, STARVES, TIMES_OUT, Report

RARE = 7, 32
"""A named mix may meet a limit with at most so many of so many seeds."""

OPENING_DUEL = "the opening duel"


class Limit(NamedTuple):
    """Faults, their cause, the mixes that they may hit, and one that sometimes shows them."""

    faults: set[str]
    cause: str
    applies: Callable[[Mix], bool]
    example: Mix


def _has_remote_coordinator(mix: Mix) -> bool:
    """Return whether some client is twice as far from the coordinator as from a majority."""
    return any(
        each.distances[first] > 2 * sorted(each.distances)[mix.members // 2]
        for each in mix.writers
        for first in mix.coordinators[:1]
    )


def _has_many_new_clients(mix: Mix) -> bool:
    return mix.start_together or mix.count("one-shot") > 0


def _has_hidden_queue(mix: Mix) -> bool:
    """Return whether some clients cannot reach the member that replaces a remote coordinator."""
    sickness, later = mix.sickness, mix.coordinators[1 : mix.members // 2 + 1]
    is_cut_off = sickness is not None and sickness.kind == "some" and sickness.member in later
    return is_cut_off and _has_remote_coordinator(mix)


_NEW_WRITERS = MIXES["nine new writers on three continents"]

LIMITS = {
    "two queues": Limit(
        {TIMES_OUT},
        "clients skip a remote coordinator, and the two queues duel until they have merged",
        lambda mix: mix.has_advised_timeout and _has_remote_coordinator(mix),
        replace(_NEW_WRITERS, coordinators=(TOKYO, LONDON, WASHINGTON)),
    ),
    OPENING_DUEL: Limit(
        {TIMES_OUT},
        "a client's first write does not queue, so it duels with the holder or other new clients",
        lambda mix: mix.has_advised_timeout and _has_many_new_clients(mix),
        replace(_NEW_WRITERS, writers=worldwide("update", 3)),
    ),
    "uneven disks": Limit(
        {TIMES_OUT},
        "one long fsync makes the coordinator slow for some clients, which then queue elsewhere",
        lambda mix: mix.has_advised_timeout and bool(mix.fsyncs),
        Mix(
            (Writer("put", (NEAR,) * 3),) * 12,
            fsyncs=dict.fromkeys(range(3), 0.006),
            has_advised_timeout=True,
        ),
    ),
    "a hidden queue": Limit(
        {STARVES, TIMES_OUT, LOSES_LEASE, LOSES_WAIT},
        "the winners skip a remote coordinator, and a client that cannot follow them queues there; "
        "if they looked for that queue, healthy mixes would lose over a tenth of their rate",
        _has_hidden_queue,
        replace(
            MIXES["a writer cannot reach the coordinator, and the next member is distant"],
            coordinators=(1, 0, 2),
        ),
    ),
}


def limit_for(mix: Mix, report: Report) -> str | None:
    """Return the name of a limit that explains all faults of a run, if that has any."""
    for name, limit in LIMITS.items():
        if report.faults and report.faults <= limit.faults and limit.applies(mix):
            return name
    return None


def is_opening_duel(mix: Mix, report: Report) -> bool:
    """Return whether calls have only timed out, and only before every writer had written once.

    Writers that do not start together may still begin within one round trip by chance, and then
    meet that limit too. The caller must check that this is rare, because a bug could look the same.
    """
    if not mix.has_advised_timeout or report.faults != {TIMES_OUT}:
        return False
    opened = max(each.first_ended for each in report.results)
    return max(each.last_failed for each in report.results) < opened < math.inf


def is_rare(run: Callable[[int], Report], first: int) -> bool:
    """Return whether a mix has faults with few of the seeds from ``first`` on."""
    most, seeds = RARE
    return sum(bool(run(seed).faults) for seed in range(first, first + seeds)) <= most
