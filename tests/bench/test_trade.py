"""A duel without a sweep plots each strategy's decisions against its longest wait."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations, pairwise
from pathlib import Path
from random import Random
from xml.etree import ElementTree as ET

import pytest

from bench.duel.plot import plot
from bench.duel.proposer import Job, Tally
from bench.duel.results import Plan, summarize
from bench.duel.svg import FONT_SIZE, GRID, text_width
from bench.duel.table import MEANINGS

from .duels import SVG

ONE = summarize(
    Plan([1], ["set"], 3, 1.0, 1, 0.0),
    [Job([], "set", "key", 0, 1.0, 0.0)],
    [Tally(0.0, 1.0, 1, [0.5], [(1, 0)], 1)],
    0.0,
)


def labels(svg: str) -> list[tuple[float, float]]:
    found = [each for each in ET.fromstring(svg).iter(f"{SVG}text") if each.text in MEANINGS]
    return [(float(each.get("x")), float(each.get("y"))) for each in found]


def test_a_point_rises_with_its_rate_and_moves_right_with_its_wait() -> None:
    results = [
        replace(ONE, strategy=name, decisions_per_second=rate, longest_wait_ms=wait)
        for name, rate, wait in [("set", 10, 10), ("fast", 20, 100), ("etcd", 40, 1000)]
    ]
    (x1, y1), (x2, y2), (x3, y3) = labels(plot(results))
    assert x1 < x2 == pytest.approx((x1 + x3) / 2, abs=0.2)
    assert y1 > y2 == pytest.approx((2 * y1 + y3) / 3, abs=0.2)


@pytest.mark.parametrize("value", [0.0, 100.0])
def test_equal_results_hide_neither_markers_nor_labels(value: float) -> None:
    same = replace(ONE, decisions_per_second=value, longest_wait_ms=value)
    svg = plot([replace(same, strategy=name) for name in MEANINGS])
    levels = sorted(y for _, y in labels(svg))
    assert len(levels) == len(MEANINGS)
    assert all(below - above > FONT_SIZE for above, below in pairwise(levels))
    assert len(ET.fromstring(svg).findall(f"{SVG}polygon[@fill='none']")) == len(MEANINGS) - 1


def test_a_starved_strategy_has_the_arrow_of_a_lower_bound() -> None:
    fair, starved = plot([ONE]), plot([replace(ONE, starved=1)])
    assert ("lower bound" in fair, "lower bound" in starved) == (False, True)
    assert starved.count("<polyline") == fair.count("<polyline") + 1


@pytest.mark.parametrize("seed", range(5))
def test_no_label_lies_on_the_axis_or_on_another(seed: int) -> None:
    rng = Random(seed)
    results = [
        replace(
            ONE, strategy=name, decisions_per_second=rate, longest_wait_ms=rng.uniform(5e3, 1e4)
        )
        for name, rate in zip(
            MEANINGS, [500, *(rng.uniform(0, 30) for _ in range(7))], strict=False
        )
    ]
    svg = plot(results)
    [axis] = [each for each in ET.fromstring(svg).iter(f"{SVG}text") if each.text == "0"]
    placed = zip(labels(svg), MEANINGS, strict=False)
    boxes = [(x, x + text_width(name), y) for (x, y), name in placed]
    assert max(y for *_, y in boxes) < float(axis.get("y")) - FONT_SIZE / 2
    for (left, right, y), (start, end, other) in combinations(boxes, 2):
        assert right <= start or end <= left or abs(y - other) > FONT_SIZE


def crossed_labels(svg: str) -> set[str]:
    """Return the labels through which a line runs. A later rectangle may hide the grid."""
    elements, crossed = [*ET.fromstring(svg)], set()
    texts = [each for each in elements if each.tag == f"{SVG}text" and each.text in MEANINGS]
    boxes = {
        each.text: (float(each.get("x")), float(each.get("y")) - 10, text_width(each.text), 13)
        for each in texts
    }

    def holds(box: tuple[float, ...], x: float, y: float) -> bool:
        left, top, width, height = box
        return left < x < left + width - 2 and top < y < top + height

    for index, line in enumerate(elements):
        covers = [
            tuple(float(each.get(name)) for name in ("x", "y", "width", "height"))
            for each in elements[index:]
            if each.tag == f"{SVG}rect" and each.get("x") and line.get("stroke") == GRID
        ]
        corners = line.get("points").split() if line.tag == f"{SVG}polyline" else []
        for (x1, y1), (x2, y2) in pairwise([*map(float, each.split(","))] for each in corners):
            for step in range(101):
                x, y = x1 + (x2 - x1) * step / 100, y1 + (y2 - y1) * step / 100
                if not any(holds(each, x, y) for each in covers):
                    crossed |= {name for name, box in boxes.items() if holds(box, x, y)}
    return crossed


@pytest.mark.parametrize("wait", [110, 300, 800])
@pytest.mark.parametrize("ratio", [1.3, 1.4, 1.6])
def test_no_line_crosses_a_label(wait: float, ratio: float) -> None:
    """The bar of a neighbour, or the grid, runs through the usual place of the label ``set``."""
    runs = tuple(replace(ONE, decisions_per_second=rate) for rate in (300.0, 470.0, 560.0))
    results = [
        replace(runs[1], strategy="queued", longest_wait_ms=wait * ratio, runs=runs),
        replace(ONE, decisions_per_second=400.0, longest_wait_ms=wait),
        replace(ONE, strategy="etcd", decisions_per_second=200.0, longest_wait_ms=9e3, starved=1),
    ]
    assert crossed_labels(plot(results)) == set()


def test_no_line_crosses_a_label_of_the_published_picture() -> None:
    svg = (Path(__file__).parents[2] / "docs/pictures/rounds.svg").read_text(encoding="utf-8")
    assert labels(svg)
    assert crossed_labels(svg) == set()
