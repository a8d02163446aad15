"""Whether a run has levelled off, judged by its samples since the caches were full.

Memory and the store rise and fall with each checkpoint and compaction, so single samples say
little. The median of the later half of the cycles is compared with that of the earlier half.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple


class Resource(NamedTuple):
    """Something that must level off. It may rise by ``share`` of its level, or by ``amount``."""

    name: str
    unit: str
    scale: float
    share: float
    amount: float

    def show(self, value: float) -> str:
        return f"{value / self.scale:.{1 if self.unit else 0}f}{self.unit}"


MEMORY = Resource("memory", " MB", 1e6, share=0.03, amount=2e6)
DESCRIPTORS = Resource("descriptors", "", 1, share=0, amount=2)
STORE = Resource("store", " MB", 1e6, share=0.1, amount=2e6)

Cycle = dict[tuple[Resource, str], list[float]]
"""The samples of one cycle, by resource and process."""


class Trend(NamedTuple):
    """The medians of the earlier and the later samples of one process, and the highest sample."""

    resource: Resource
    process: str
    earlier: float
    later: float
    peak: float

    @property
    def grows(self) -> bool:
        allowed = max(self.resource.share * self.earlier, self.resource.amount)
        return self.later - self.earlier > allowed

    def __str__(self) -> str:
        earlier, later, peak = map(self.resource.show, (self.earlier, self.later, self.peak))
        verdict = "GROWS" if self.grows else "is level"
        what = f"{self.resource.name} of {self.process}"
        return f"{what} {verdict}: {earlier}, then {later}, at most {peak}"


def trends(cycles: Sequence[Cycle]) -> list[Trend]:
    """Return the trend of each resource of each process over at least two cycles."""
    half = len(cycles) // 2

    def samples(part: Sequence[Cycle], series: tuple[Resource, str]) -> list[float]:
        return [sample for cycle in part for sample in cycle[series]]

    return [
        Trend(
            *series,
            earlier=median(samples(cycles[:half], series)),
            later=median(samples(cycles[-half:], series)),
            peak=max(samples(cycles, series)),
        )
        for series in sorted(cycles[0])
    ]
