"""The repetitions of a figure as the text of a cell."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median
from typing import Final

from bench import report
from bench.report.summary import Metric

LARGE_RATIO: Final = 2
"""Beyond this ratio of the medians, an outlier does not hide the difference."""

AT_LEAST: Final = "at least "
"""Precedes a time that was still running when the measurement ended."""


def figure(values: Sequence[float | None], unit: str = "", *, with_range: bool = True) -> str:
    """Return the median and the range, as in "1.2 ms (1.1 to 1.4)"; a dash if a run has none."""
    numbers = [value for value in values if value is not None and math.isfinite(value)]
    if len(numbers) < len(values):
        return "-"
    return report.with_range(numbers if with_range else [median(numbers)], unit=unit)


def verdict(
    metric: Metric, ours: Sequence[float], theirs: Sequence[float], *, with_ratio: bool = True
) -> str:
    """Compare the medians in words, unless they are close and the two ranges overlap."""
    if not all(value > 0 for value in (*ours, *theirs)):  # a run has completed no call
        return "-"
    medians = median(ours), median(theirs)
    word = metric.above if medians[0] > medians[1] else metric.below
    text = metric.compare(*medians) if with_ratio else word
    if max(theirs) < min(ours) or max(ours) < min(theirs):
        return text
    is_large = max(medians) > LARGE_RATIO * min(medians)
    return f"{text}; ranges overlap" if is_large else "no clear difference"
