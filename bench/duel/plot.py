"""The plot of a run: four figures against the number of proposers, with a curve per strategy."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import Final, NamedTuple

from .measure import Result
from .svg import GREY, GRID, INK, Picture, text_width
from .table import meaning, setting


class _Panel(NamedTuple):
    field: str
    title: str
    log: bool = False


class _Style(NamedTuple):
    """The colour of a curve, and its marker: a regular polygon, so that colour is not needed."""

    colour: str
    corners: int
    rotation: float = 0.0
    dashes: str = "none"


_PANELS: Final = (
    _Panel("rounds_per_second", "Rounds per second: the work"),
    _Panel("decisions_per_second", "Decisions per second: the progress"),
    _Panel("rounds_per_decision", "Rounds per decision (log scale)", log=True),
    _Panel("fairness", "Fairness (1: all win equally often)"),
)

_STYLES: Final = {
    "naive": _Style("#b91c1c", 3, 0.5),
    "backoff": _Style("#b7791f", 3),
    "fast": _Style("#15803d", 4),
    "queued": _Style("#0b62c4", 16),
    "queued-set": _Style("#7e22ce", 5),
    "set": _Style(INK, 3, 0.25),
    "set-exclusive": _Style(INK, 3, 0.75, "7 4"),
    "get-set": _Style("#0d9fb0", 6),
    "get-set-exclusive": _Style("#0d9fb0", 5, 0.5, "7 4"),
    "etcd": _Style(GREY, 4, 0.125),
}

_CUSTOM_COLOURS: Final = "#db2777", "#4338ca", "#65a30d", "#ea580c", "#78350f"
_CUSTOM_CORNERS: Final = 16, 4, 3, 5
"""Users' strategies have dotted curves, and cycle through both lists: 20 look different."""

_WIDTH: Final = 880
_PANEL_WIDTH, _PANEL_HEIGHT = 350, 200
_LEFT, _TOP = 70, 90
_COLUMN, _ROW = 430, 295
_LEGEND_INDENT, _LEGEND_SIZE = 46, 14


def plot(results: Sequence[Result]) -> str:
    """Return the plot of one or more results as SVG."""
    styles = _styles(results)
    labels = {strategy: f"{strategy}: {meaning(strategy)}" for strategy in styles}
    widest = _LEGEND_INDENT + max(text_width(each, _LEGEND_SIZE) for each in labels.values())
    columns = 2 if _LEFT + _COLUMN + widest <= _WIDTH else 1
    legend = _TOP + 2 * _ROW - 20
    title = f"Duelling proposers: {setting(results[0])}"
    height = legend + 24 * math.ceil(len(styles) / columns) + 6
    picture = Picture(title, max(_WIDTH, _LEFT + widest), height)
    picture.text(_WIDTH / 2, 26, title, "middle", font_size=18, font_weight="bold")
    for index, panel in enumerate(_PANELS):
        left, top = _LEFT + index % 2 * _COLUMN, _TOP + index // 2 * _ROW
        _panel(picture, panel, results, styles, left, top)
    for index, (strategy, style) in enumerate(styles.items()):
        x, y = _LEFT + index % columns * _COLUMN, legend + index // columns * 24
        _curve(picture, style, (x, y), (x + 36, y))
        _marker(picture, style, x + 18, y)
        picture.text(x + _LEGEND_INDENT, y, labels[strategy], font_size=_LEGEND_SIZE)
    return str(picture)


def _styles(results: Sequence[Result]) -> dict[str, _Style]:
    """Return the style of each strategy that was measured."""
    spare = zip(cycle(_CUSTOM_COLOURS), cycle(_CUSTOM_CORNERS))
    strategies = dict.fromkeys(result.strategy for result in results)
    return {each: _STYLES.get(each) or _Style(*next(spare), dashes="3 3") for each in strategies}


def _panel(
    picture: Picture,
    panel: _Panel,
    results: Sequence[Result],
    styles: Mapping[str, _Style],
    left: int,
    top: int,
) -> None:
    counts = sorted({result.proposers for result in results})
    values = {each: value for each in results if (value := getattr(each, panel.field)) is not None}
    ticks = _ticks(max(values.values(), default=0.0), log=panel.log)
    bottom = top + _PANEL_HEIGHT

    def x(count: int) -> float:
        return left + _PANEL_WIDTH * (counts.index(count) + 0.5) / len(counts)

    def y(value: float) -> float:
        share = math.log(max(value, 1), ticks[-1]) if panel.log else value / ticks[-1]
        return bottom - _PANEL_HEIGHT * share

    picture.text(left, top - 22, panel.title, font_size=15, font_weight="bold")
    for tick in ticks:
        picture.line((left, y(tick)), (left + _PANEL_WIDTH, y(tick)), stroke=GRID)
        picture.text(left - 8, y(tick), f"{tick:,g}", "end")
    for count in counts:
        picture.text(x(count), bottom + 18, str(count), "middle")
    picture.text(left + _PANEL_WIDTH / 2, bottom + 38, "proposers", "middle", fill=GREY)
    for strategy, style in styles.items():
        own = [each for each in values if each.strategy == strategy]
        points = sorted((x(each.proposers), y(values[each])) for each in own)
        if len(points) > 1:
            _curve(picture, style, *points)
        for point in points:
            _marker(picture, style, *point)


def _ticks(highest: float, *, log: bool) -> list[float]:
    """Return round numbers from the origin of an axis to ``highest`` or just beyond."""
    if log:
        return [10.0**power for power in range(math.ceil(math.log10(max(highest, 10))) + 1)]
    highest = max(highest, 1.0)
    unit = 10.0 ** math.floor(math.log10(highest / 5))
    step = next(unit * factor for factor in (1, 2, 5, 10) if 5 * unit * factor >= highest)
    return [step * index for index in range(math.ceil(highest / step) + 1)]


def _curve(picture: Picture, style: _Style, *points: tuple[float, float]) -> None:
    picture.line(*points, stroke=style.colour, stroke_width=2.5, stroke_dasharray=style.dashes)


def _marker(picture: Picture, style: _Style, x: float, y: float) -> None:
    radius = 5 + 6 / style.corners
    angles = (math.tau * (style.rotation + each / style.corners) for each in range(style.corners))
    corners = ((x + radius * math.sin(angle), y - radius * math.cos(angle)) for angle in angles)
    picture.polygon(*corners, fill=style.colour)
