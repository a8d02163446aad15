"""The repetitions of a figure as the text of a cell."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

from bench import report
from bench.report.summary import Metric


def figure(values: Sequence[float | None], unit: str = "", *, with_range: bool = True) -> str:
    """Return the median and the range, as in "1.2 ms (1.1 to 1.4)"; a dash if a run has none."""
    numbers = [value for value in values if value is not None and math.isfinite(value)]
    if len(numbers) < len(values):
        return "-"
    return report.with_range(numbers if with_range else [median(numbers)], unit=unit)


def verdict(metric: Metric, ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Return the ratio of the medians in words, unless the two ranges overlap."""
    if not all(value > 0 for value in (*ours, *theirs)):  # a run has completed no call
        return "-"
    if min(ours) <= max(theirs) and min(theirs) <= max(ours):
        return "no clear difference"
    return metric.compare(median(ours), median(theirs))
