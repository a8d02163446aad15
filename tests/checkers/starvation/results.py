"""What the programs of a mix have got, and which of that is a fault."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from .mixes import Writer

MAX_LAPS = 20
"""A write that takes longer starves. A compare-and-set loses twice before it is sure to win."""

STARVES, TIMES_OUT = "starves", "times out"
LOSES_LEASE, LOSES_WAIT = "loses its lease", "loses its wait"


@dataclass
class Result:
    """What one program has got. An *operation* is one write with all its retries, or one block.

    Attributes:
        began: when the current operation began, postponed by the program's own sleeps.
        longest: the laps that the longest operation has waited, or the current one so far.
        errors: those of the calls that have failed. A short timeout allows that.
        unknown: how many writes have ended early, because their version was dropped before the
            client could learn who had won it.
        faults: what has happened to the program although the manual says that it does not.
        first_ended: when the first operation ended.
        last_failed: when the last operation began in which a call has failed with a fault.
    """

    writer: Writer
    began: float = math.inf
    operations: int = 0
    longest: float = 0.0
    errors: list[str] = field(default_factory=list)
    unknown: int = 0
    faults: set[str] = field(default_factory=set)
    first_ended: float = math.inf
    last_failed: float = -math.inf

    def note_wait(self, now: float, lap: float) -> float:
        """Record for how many laps the current operation has waited, and return that."""
        laps = (now - self.began) / lap
        self.longest = max(self.longest, laps)
        if laps > MAX_LAPS:
            self.faults.add(STARVES)
        return laps

    def end_operation(self, now: float, lap: float) -> None:
        self.note_wait(now, lap)
        self.first_ended = min(self.first_ended, now)
        self.operations, self.began = self.operations + 1, math.inf

    def note_error(self, error: Exception, fault: str | None) -> None:
        self.errors.append(repr(error))
        if fault:
            self.faults.add(fault)
            self.last_failed = self.began

    def __str__(self) -> str:
        parts = [f"{self.writer}: {self.operations} operations, at most {self.longest:.1f} laps"]
        parts += [f"{self.unknown} with an unknown outcome"] if self.unknown else []
        parts += [f"it {fault}" for fault in sorted(self.faults)]
        parts += [f"{len(self.errors)} failed, as with {first}" for first in self.errors[:1]]
        return "; ".join(parts)


@dataclass
class Report:
    """What came of a mix. It has ended once a program starved, so that wait is a lower bound.

    Attributes:
        results: those of all programs but the bystanders.
        rate: their operations a second, since the onset of any sickness. Readers do not count.
    """

    results: list[Result]
    rate: float
    digest: str

    @property
    def faults(self) -> set[str]:
        """Those of all programs."""
        return {fault for each in self.results for fault in each.faults}

    @property
    def failed_calls(self) -> int:
        """How many calls have raised an error, whether or not the manual allows that."""
        return sum(len(each.errors) + each.unknown for each in self.results)

    @property
    def longest(self) -> float:
        """The longest wait of any program, in laps."""
        return max(each.longest for each in self.results)
