"""Decides whether a mix does clearly worse than with an earlier release.

Any change of the code changes what a seed does, so one run proves nothing. A difference counts if
it is large, and too consistent for chance. Only a mix that looks worse gets further seeds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import mean, stdev

from .results import TIMES_OUT, Report

FIRST_SEEDS, CONFIRMING_SEEDS, MOST_SEEDS = 3, 12, 48

STANDARD_ERRORS = 3
"""A release makes about 200 comparisons, and chance should rarely fail one."""

IS_MUCH_WORSE: dict[str, Callable[[float, float], bool]] = {
    "failed_calls": lambda old, new: new > 1.25 * old + 0.25,
    "longest": lambda old, new: new > 1.5 * old + 0.5,
    "rate": lambda old, new: new < 0.9 * old,
}
"""For some attributes of a report: whether the difference between their averages matters."""

SICK_SHARE = 0.8
"""Beside a sick member, the rate is compared with this share of the earlier one. Letting in the
writers that cannot reach the coordinator costs up to a fifth."""

_NAMES = {"failed_calls": "failed calls", "longest": "the longest wait in laps", "rate": "the rate"}

Run = Callable[[int], Report]


def regressions(
    earlier: Run, today: Run, first: int, least: int = 0, *, is_healthy: bool = True
) -> dict[str, str]:
    """Describe each attribute that is worse. The functions run the mix, at least so many times."""
    pairs: list[tuple[Report, Report]] = []
    found: dict[str, str] = {}
    while len(pairs) < MOST_SEEDS:
        seeds = range(first + len(pairs), first + max(2 * len(pairs), least, FIRST_SEEDS))
        pairs += [(earlier(seed), today(seed)) for seed in seeds]
        suspects, texts = {}, {}
        # A release that gives up on some programs serves the others sooner, which is no merit.
        was_unfair = sum(_is_unfair(old) - _is_unfair(new) for old, new in pairs) > len(pairs) / 4
        for name in ["failed_calls"] if was_unfair else IS_MUCH_WORSE:
            old, new = ([getattr(pair[side], name) for pair in pairs] for side in (0, 1))
            share = SICK_SHARE if name == "rate" and not is_healthy else 1
            if IS_MUCH_WORSE[name](share * mean(old), mean(new)):
                text = f"{_NAMES[name]}: {mean(new):.1f} instead of {mean(old):.1f}"
                texts[name] = f"{text}, over {len(pairs)} seeds"
                suspects[name] = _is_consistent(old, new)
        if len(pairs) >= CONFIRMING_SEEDS:
            found |= {name: texts[name] for name, is_clear in suspects.items() if is_clear}
        # A trade-off may excuse the first finding, so the other suspects get their seeds too.
        if suspects.keys() <= found.keys():
            break
    return found


def _is_unfair(report: Report) -> bool:
    return bool(report.faults - {TIMES_OUT})


def _is_consistent(old: Sequence[float], new: Sequence[float]) -> bool:
    differences = [after - before for before, after in zip(old, new, strict=True)]
    return abs(mean(differences)) > STANDARD_ERRORS * stdev(differences) / math.sqrt(len(old))
