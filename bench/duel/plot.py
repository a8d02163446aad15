"""The plot of a run: its main figures against the option that varies, with a curve per strategy.

A vertical line through a point spans its repetitions.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import cycle
from typing import Final, NamedTuple

from bench.report import Column

from . import timeline, trade
from .marks import Style, marker, round_ticks
from .results import Result, SiteResult, by_site, is_starved
from .svg import FONT_SIZE, GREY, GRID, INK, Picture, text_width
from .table import COLUMNS, SITE, STARVED, meaning, setting, varying


class _Panel(NamedTuple):
    field: str
    title: str
    log_from: float | None = None  # the least origin of a log scale


class _Curve(NamedTuple):
    label: str
    style: Style
    results: list[Result]


_PROPOSERS: Final = COLUMNS[0]

_PANELS: Final = (
    _Panel("rounds_per_second", "Rounds per second: the work"),
    _Panel("decisions_per_second", "Decisions per second: the progress"),
    _Panel("rounds_per_decision", "Rounds per decision (log scale)", 1),
    _Panel("fairness", "Fairness (1: all win equally often)"),
)

_PER_ROUND_TRIP: Final = _Panel(
    "decisions_per_round_trip", "Decisions per round trip: the progress"
)
_LATENCY_PANELS: Final = (
    _Panel("median_ms", "Median latency in ms (log scale)", 0.01),
    _Panel("p99_ms", "p99 latency in ms (log scale)", 0.01),
)
_SHARE: Final = _Panel("share", "The first proposer's share of the wins")

_AXES: Final = {
    "conflicts": "conflicts, in %",
    "delay_ms": "one-way delay, in ms",
    "down": "acceptors that are down",
    "rate": "rate: operations offered per second",
    "slow_ms": "delay of the slow member, in ms",
}
"""The labels of the axes whose headings say too little."""

_VALUES: Final = {
    "conflicts": "{:g} % conflicts",
    "delay_ms": "{:g} ms of delay",
    "down": "{:g} of the acceptors down",
    "rate": "{:g} operations/s",
    "slow_ms": "one acceptor {:g} ms slow",
}
"""How the legend shows a value of those options."""

_STYLES: Final = {
    "naive": Style("#b91c1c", 3, 0.5),
    "backoff": Style("#b7791f", 3),
    "fast": Style("#15803d", 4),
    "queued": Style("#0b62c4", 16),
    "queued-set": Style("#7e22ce", 5),
    "set": Style(INK, 3, 0.25),
    "get-set": Style("#0d9fb0", 6),
    "etcd": Style(GREY, 4, 0.125),
    "etcd-backoff": Style(GREY, 5, 0.5, "7 4"),
    "etcd-patient": Style(GREY, 3, 0, "2 4"),
}

_CUSTOM_COLOURS: Final = "#db2777", "#4338ca", "#65a30d", "#ea580c", "#78350f"
_CUSTOM_CORNERS: Final = 16, 4, 3, 5
"""Users' strategies have dotted curves, and cycle through both lists: 20 look different."""

_SHAPES: Final = (16, 0.0), (3, 0.0), (4, 0.0), (3, 0.5), (4, 0.125), (5, 0.0)
"""The corners and the rotation of the marker for each value of a further option."""

_WIDTH: Final = 880
_PANEL_WIDTH, _PANEL_HEIGHT = 350, 200
_LEFT, _TOP = 70, 90
_COLUMN, _ROW = 430, 295
_LEGEND_INDENT, _LEGEND_SIZE = 46, 14
_SLANTED_WIDTH, _MIN_FONT_SIZE = 100, 9
_STARVED_HEIGHT: Final = 30  # of the band above the scale
_BOLD: Final = 1.1  # how much wider bold text is


def plot(results: Sequence[Result]) -> str:
    """Return the plot of one or more results as SVG.

    The x axis has the sites, or else the first option that varies. Any further one has a curve for
    each value. If nothing varies, the plot is that of :mod:`.trade`. Below the legend, each long
    duel on an existing cluster has its :mod:`.timeline`. One such duel, from one machine, has
    nothing to be compared with, and so has only its timeline.
    """
    has_counts = len({result.proposers for result in results}) > 1
    axes = [*[SITE] * bool(results[0].sites), *varying(results), *[_PROPOSERS] * has_counts]
    axis, *others = axes or [_PROPOSERS]
    curves = _curves([each for result in results for each in by_site(result)], others)
    labels = _site_labels(curves) if axis is SITE else {}
    notes = [f"site {label}: {name}" for name, label in labels.items() if label != name]
    widest = _LEGEND_INDENT + max(text_width(each.label, _LEGEND_SIZE) for each in curves)
    columns = 2 if _LEFT + _COLUMN + widest <= _WIDTH else 1
    widest = max([widest, *(text_width(each, _LEGEND_SIZE) for each in notes)])
    panels = _panels(results[0]) if axes else []
    legend = _TOP + (math.ceil(len(panels) / 2) * _ROW if axes else trade.HEIGHT + 95) - 20
    who = "Duelling" if has_counts else f"{results[0].proposers} duelling"
    title = f"{who} proposer{'s' * (has_counts or results[0].proposers > 1)}: {setting(results)}"
    below = legend + 24 * math.ceil(len(curves) / columns)
    is_alone = len(results) == 1 and not axes and timeline.height(results) > 0
    end = _TOP // 2 if is_alone else below + 24 * len(notes) + 6
    picture = Picture(title, max(_WIDTH, _LEFT + widest), end + timeline.height(results))
    timeline.draw(picture, results, _LEFT, end, _COLUMN + _PANEL_WIDTH)
    size = min(18, int(_WIDTH / _BOLD / text_width(title, 1)))
    picture.text(_WIDTH / 2, 26, title, "middle", font_size=size, font_weight="bold")
    if is_alone:
        return str(picture)
    if not axes:
        trade.draw(picture, [(each.results[0], each.style) for each in curves], _LEFT, _TOP)
    for index, panel in enumerate(panels):
        left, top = _LEFT + index % 2 * _COLUMN, _TOP + index // 2 * _ROW
        _panel(picture, panel, axis, curves, left, top)
    for index, curve in enumerate(curves):
        x, y = _LEFT + index % columns * _COLUMN, legend + index // columns * 24
        if axes and axis is not SITE:
            _curve(picture, curve.style, (x, y), (x + 36, y))
        marker(picture, curve.style, x + 18, y)
        picture.text(x + _LEGEND_INDENT, y, curve.label, font_size=_LEGEND_SIZE)
    for index, note in enumerate(notes):
        picture.text(_LEFT, below + 24 * index, note, font_size=_LEGEND_SIZE)
    return str(picture)


def _site_labels(curves: Sequence[_Curve]) -> dict[str, str]:
    """Return what the axis calls each site: its name, or a number if a name is too long to read."""
    names = dict.fromkeys(getattr(each, SITE.field) for curve in curves for each in curve.results)
    room = _PANEL_WIDTH / len(names)
    fit = max(map(text_width, names)) <= max(room, _SLANTED_WIDTH * FONT_SIZE / _MIN_FONT_SIZE)
    return {name: name if fit else str(number) for number, name in enumerate(names, 1)}


def _panels(first: Result) -> list[_Panel]:
    work, progress, cost, fairness = _PANELS
    if first.sites:
        return [*_LATENCY_PANELS]
    if first.rate is not None:
        panels = [*_LATENCY_PANELS, progress, cost]
    else:
        panels = [work, _PER_ROUND_TRIP if first.simulated else progress, cost, fairness]
    return panels + [_SHARE] * bool(first.far or first.against)


def _curves(results: Sequence[Result], others: Sequence[Column]) -> list[_Curve]:
    """Return a curve for each strategy, and each combination of the other options.

    If there are other options, each of their combinations has one shape for all strategies. The
    strategies then differ in colour, and every second one has hollow markers.
    """
    spare = zip(cycle(_CUSTOM_COLOURS), cycle(_CUSTOM_CORNERS))
    styles: dict[str, Style] = {}
    for name in dict.fromkeys(result.strategy for result in results):
        style = _STYLES.get(name)
        if style is None or (others and any(style.colour == s.colour for s in styles.values())):
            style = Style(*next(spare), dashes="3 3")
        styles[name] = style._replace(is_hollow=bool(others) and len(styles) % 2 == 1)
    combinations: dict[str, int] = {}
    curves: dict[str, _Curve] = {}
    for result in results:
        values = ", ".join(_value(result, each) for each in others)
        label = f"{result.strategy}: {values or meaning(result.strategy)}"
        if label not in curves:
            style = styles[result.strategy]
            if others:
                number = combinations.setdefault(values, len(combinations))
                corners, rotation = _SHAPES[number % len(_SHAPES)]
                dashes = f"{2 * number} 3" if number else "none"
                style = style._replace(corners=corners, rotation=rotation, dashes=dashes)
            curves[label] = _Curve(label, style, [])
        curves[label].results.append(result)
    return [*curves.values()]


def _value(result: Result, option: Column) -> str:
    form = _VALUES.get(option.field, f"{option.heading} {{:g}}")
    return form.format(getattr(result, option.field))


def _panel(
    picture: Picture, panel: _Panel, axis: Column, curves: Sequence[_Curve], left: int, top: int
) -> None:
    results = [result for curve in curves for result in curve.results]
    places = [*dict.fromkeys(getattr(result, axis.field) for result in results)]
    places = places if axis is SITE else sorted(places)
    limits: dict[int, dict[float, float]] = {}  # a site's depends on how many members are down
    if axis is SITE or (panel is _PER_ROUND_TRIP and results[0].far is None):
        for each in sorted(results, key=_limit):
            limit = limits.setdefault(each.down if axis is SITE else 0, {})
            limit[getattr(each, axis.field)] = _limit(each)
    values = [value for limit in limits.values() for value in limit.values()]
    values += [value for each in results for value in _runs(each, panel)]
    ticks = round_ticks(values or [0.0], panel.log_from)
    bottom, step = top + _PANEL_HEIGHT, _PANEL_WIDTH / len(places)
    has_starved = any(map(is_starved, results))
    height = _PANEL_HEIGHT - _STARVED_HEIGHT * has_starved
    spacing = min(step / 2 / len(curves), 12) if axis is SITE else 0  # so that no marker is hidden

    def x(place: float) -> float:
        return left + step * (places.index(place) + 0.5)

    def y(value: float) -> float:
        low, high = ticks[0], ticks[-1]
        share = math.log(max(value / low, 1), high / low) if low else value / high
        return bottom - height * share

    picture.text(left, top - 22, panel.title, font_size=15, font_weight="bold")
    for tick in ticks:
        picture.line((left, y(tick)), (left + _PANEL_WIDTH, y(tick)), stroke=GRID)
        picture.text(left - 8, y(tick), f"{tick:,g}", "end")
    if has_starved:
        picture.text(left - 8, top, STARVED, "end")
    if axis is SITE:
        labels = _site_labels(curves)
        _names(picture, {labels[place]: x(place) for place in places}, step, bottom + 18)
    else:
        for place in places:
            picture.text(x(place), bottom + 18, f"{place:g}", "middle")
        label = _AXES.get(axis.field, axis.heading)
        picture.text(left + _PANEL_WIDTH / 2, bottom + 38, label, "middle", fill=GREY)
    for down, limit in limits.items():
        steps = [at for at in places if at in limit]
        line = [(x(at) + side * step / 2, y(limit[at])) for at in steps for side in (-1, 1)]
        picture.line(*line, stroke=INK, stroke_width=1.2, stroke_dasharray="5 3")
        if down == min(limits):
            picture.text(line[-1][0] + 16, line[-1][1] + 12, "limit", "end")
    for index, (_, style, own) in enumerate(curves):
        points: list[tuple[float, float]] = []
        starved = []
        for each in own:
            at = x(getattr(each, axis.field)) + spacing * (index - (len(curves) - 1) / 2)
            if is_starved(each):
                starved.append((at, top))
            elif (value := getattr(each, panel.field)) is not None:
                runs = _runs(each, panel)
                points.append((at, y(value)))
                if min(runs) < max(runs):
                    picture.line((at, y(min(runs))), (at, y(max(runs))), stroke=style.colour)
        if len(points) > 1 and axis is not SITE:  # sites have no order
            _curve(picture, style, *sorted(points))
        for point in sorted([*points, *starved]):
            marker(picture, style, *point)


def _names(picture: Picture, places: dict[str, float], room: float, y: float) -> None:
    """Write the sites' names below an axis, slanted if one is wider than its room."""
    widest = max(map(text_width, places))
    for name, x in places.items():
        if widest <= room:
            picture.text(x, y, name, "middle")
        else:
            size = FONT_SIZE * min(_SLANTED_WIDTH / widest, 1.0)
            picture.text(x, y, name, "end", font_size=size, transform=f"rotate(-25 {x:.1f} {y})")


def _runs(result: Result, panel: _Panel) -> list[float]:
    """Return a panel's figure in each repetition that has it."""
    if is_starved(result):
        return []
    values = (getattr(run, panel.field) for run in result.runs or [result])
    return [value for value in values if value is not None]


def _limit(result: Result) -> float:
    """Return the most decisions in a round trip: one for each proposer, and each shared key.

    For a site, return its least latency.
    """
    if isinstance(result, SiteResult):
        return result.limit_ms
    by_keys = result.keys * 100 / result.conflicts if result.conflicts else math.inf
    return min(by_keys, result.proposers)


def _curve(picture: Picture, style: Style, *points: tuple[float, float]) -> None:
    picture.line(*points, stroke=style.colour, stroke_width=2.5, stroke_dasharray=style.dashes)
