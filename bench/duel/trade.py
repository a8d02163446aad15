"""The plot of a duel without a sweep: each strategy's progress against its longest wait."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from .marks import Style, marker, round_ticks
from .results import Result
from .svg import GREY, GRID, Picture, text_width

HEIGHT: Final = 340
_WIDTH: Final = 760  # of the scale, and of a label to the right of it
_EDGE: Final = 870  # where the picture ends
_LINE: Final = 16  # the height of a label, and the width of a marker
_MAX_LABEL: Final = 24  # characters; the legend has the whole name


def draw(picture: Picture, points: Sequence[tuple[Result, Style]], left: int, top: int) -> None:
    """Draw a labelled point for each result. A vertical line spans its repetitions."""
    runs = [[run.decisions_per_second for run in each.runs or [each]] for each, _ in points]
    rates = round_ticks([*map(max, runs)], None)
    waits = round_ticks([round(each.longest_wait_ms, 3) for each, _ in points], 0.1)
    width = _WIDTH - max(text_width(_label(each)) for each, _ in points)

    def x(wait: float) -> float:
        return left + width * math.log(max(wait / waits[0], 1), waits[-1] / waits[0])

    def y(rate: float) -> float:
        return top + HEIGHT * (1 - rate / rates[-1])

    title = "Decisions per second against the longest wait: the top left is best"
    picture.text(left, top - 30, title, font_size=15, font_weight="bold")
    for rate in rates:
        picture.line((left, y(rate)), (left + width, y(rate)), stroke=GRID)
        picture.text(left - 8, y(rate), f"{rate:,g}", "end")
    for wait in waits:
        picture.line((x(wait), top), (x(wait), y(0)), stroke=GRID)
        picture.text(x(wait), y(0) + 18, f"{wait:,g}", "middle")
    axis = "longest wait in ms (log scale)"
    axis += "; an arrow marks a lower bound: a proposer starved" * any(p.starved for p, _ in points)
    picture.text(left + width / 2, y(0) + 40, axis, "middle", fill=GREY)
    places = [(x(each.longest_wait_ms), y(each.decisions_per_second)) for each, _ in points]
    taken = [(at - _LINE, at + _LINE, level) for at, level in places]
    for index, ((result, style), (at, level)) in enumerate(zip(points, places, strict=True)):
        picture.line((at, y(min(runs[index]))), (at, y(max(runs[index]))), stroke=style.colour)
        hidden = sum(math.dist(each, (at, level)) < _LINE / 2 for each in places[:index])
        marker(picture, style, at, level, hidden)
        tip, label = (at + 22 * bool(result.starved), level), _label(result)
        if result.starved:
            head = (at + 16, level - 4), tip, (at + 16, level + 4)
            picture.line((at, level), tip, *head, stroke=style.colour, stroke_width=1.5)
        start, free = _free_place(at + 36, level, text_width(label), taken, top)
        taken.append((start, start + text_width(label), free))
        picture.line(tip, (start - 3, free), stroke=style.colour, stroke_dasharray="1 2")
        picture.text(start, free, label, fill=style.colour)


def _free_place(
    left: float, level: float, width: float, taken: Sequence[tuple[float, float, float]], top: int
) -> tuple[float, float]:
    """Return the nearest place for a label above the axis, or a little further to the right."""

    def is_free(start: float, n: float) -> bool:
        rivals = (other for begin, stop, other in taken if begin < start + width and start < stop)
        return top - 8 <= n <= top + HEIGHT - _LINE / 2 and all(abs(n - r) >= _LINE for r in rivals)

    starts = [start for start in (left, left + _LINE) if start == left or start + width < _EDGE]
    places = ((x, level + side * dy) for dy in range(HEIGHT) for side in (-1, 1) for x in starts)
    return next((each for each in places if is_free(*each)), (left, level))


def _label(result: Result) -> str:
    label = result.strategy
    label = label if len(label) <= _MAX_LABEL else f"...{label[3 - _MAX_LABEL :]}"
    has_share = (result.far or result.against) and result.share is not None
    return f"{label}, first's share {result.share:.2f}" if has_share else label
