"""The plot of a duel without a sweep: each strategy's progress against its longest wait."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from .marks import Style, marker, round_ticks
from .results import Result
from .svg import GREY, GRID, PAPER, Picture, text_width

HEIGHT: Final = 340
_WIDTH: Final = 760  # of the scale, and of a label to the right of it
_EDGE: Final = 870  # where the picture ends
_LINE: Final = 16  # the height of a label, and the width of a marker
_MAX_LABEL: Final = 24  # characters; the legend has the whole name
_ARROW: Final = 22  # the length of the arrow of a lower bound
_GAP: Final = 36  # between a point and its label

_Point = tuple[float, float]
_Line = tuple[_Point, _Point]


class _Label(NamedTuple):
    """The place of a label, and the point that a dotted line connects it with."""

    start: float
    level: float
    width: float
    origin: _Point

    @property
    def leader(self) -> _Line:
        is_right = self.start > self.origin[0]
        return self.origin, (self.start - 3 if is_right else self.start + self.width, self.level)

    def is_crossed_by(self, line: _Line) -> bool:
        (x1, y1), (x2, y2) = line
        xs = self.start - 2, self.start + self.width - 1
        ys = self.level - _LINE / 2, self.level + _LINE / 2
        if max(x1, x2) < xs[0] or min(x1, x2) > xs[1] or max(y1, y2) < ys[0] or min(y1, y2) > ys[1]:
            return False
        sides = [(x2 - x1) * (y - y1) - (y2 - y1) * (x - x1) for x in xs for y in ys]
        return min(sides) <= 0 <= max(sides)

    def overlaps(self, other: _Label) -> bool:
        is_beside = (
            self.start >= other.start + other.width or other.start >= self.start + self.width
        )
        return not is_beside and abs(self.level - other.level) < _LINE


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
    bars = [
        ((at, y(min(each))), (at, y(max(each)))) for (at, _), each in zip(places, runs, strict=True)
    ]
    labels = _place_labels([each for each, _ in points], places, bars, left, top)
    for label in labels:  # these hide the grid behind the labels
        corner = {"x": label.start - 2, "y": label.level - _LINE / 2}
        picture.add("rect", **corner, width=label.width + 2, height=_LINE, fill=PAPER)
    for index, ((result, style), (at, level)) in enumerate(zip(points, places, strict=True)):
        picture.line(*bars[index], stroke=style.colour)
        hidden = sum(math.dist(each, (at, level)) < _LINE / 2 for each in places[:index])
        marker(picture, style, at, level, hidden)
        if result.starved:
            tip = at + _ARROW, level
            head = (at + 16, level - 4), tip, (at + 16, level + 4)
            picture.line((at, level), tip, *head, stroke=style.colour, stroke_width=1.5)
        label = labels[index]
        picture.line(*label.leader, stroke=style.colour, stroke_dasharray="1 2")
        picture.text(label.start, label.level, _label(result), fill=style.colour)


def _place_labels(
    results: Sequence[Result], places: Sequence[_Point], bars: Sequence[_Line], left: int, top: int
) -> list[_Label]:
    """Give each result the nearest place above the axis that no line, marker or label touches."""
    tips = [
        (at + _ARROW * bool(each.starved), level)
        for each, (at, level) in zip(results, places, strict=True)
    ]
    markers = [_Label(at - _LINE, level, 2 * _LINE, (at, level)) for at, level in places]
    lines = [*bars, *zip(places, tips, strict=True)]
    labels: list[_Label] = []

    def candidates(usual: _Label, point: _Point) -> Iterator[_Label]:
        at, _ = point
        mirrored = usual._replace(start=at - _GAP - usual.width, origin=point)
        further = usual._replace(start=usual.start + _LINE)
        sides = [usual]
        sides += [mirrored] * (mirrored.start > left and any(map(usual.is_crossed_by, bars)))
        sides += [further] * (further.start + usual.width < _EDGE)
        for distance in range(HEIGHT):
            for level in usual.level - distance, usual.level + distance:
                if top - 8 <= level <= top + HEIGHT - _LINE / 2:
                    yield from (each._replace(level=level) for each in sides)

    def is_clear(label: _Label) -> bool:
        return not any(map(label.overlaps, [*markers, *labels]))

    def is_uncrossed(label: _Label) -> bool:
        crosses = any(each.is_crossed_by(label.leader) for each in labels)
        return not crosses and not any(map(label.is_crossed_by, lines))

    for result, (at, level), tip in zip(results, places, tips, strict=True):
        usual = _Label(at + _GAP, level, text_width(_label(result)), tip)
        clear = [*filter(is_clear, candidates(usual, (at, level)))] or [usual]
        labels.append(
            next(filter(is_uncrossed, clear), clear[0])
        )  # a crowd may leave no such place
        lines.append(labels[-1].leader)
    return labels


def _label(result: Result) -> str:
    label = result.strategy
    label = label if len(label) <= _MAX_LABEL else f"...{label[3 - _MAX_LABEL :]}"
    has_share = (result.far or result.against) and result.share is not None
    return f"{label}, first's share {result.share:.2f}" if has_share else label
