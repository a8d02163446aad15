"""The decisions in each second of a duel on an existing cluster, its pause and its absences."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

from .marks import round_ticks
from .proposer import Tally
from .results import Result
from .svg import GREY, GRID, Picture, text_width
from .table import varying

MIN_SECONDS: Final = 5.0
"""A shorter duel leaves no time to stop a member by hand, and shows no timeline."""

_PER_LINE: Final = 10
_ROW, _BARS, _ABOVE = 215, 120, 45  # heights in a picture
_LANE, _AWAY = 36, "#b7791f"  # the height and the colour of an absence


def added(result: Result, tallies: Sequence[Tally]) -> Result:
    """Return a result with the wins of each second, and the longest time in which nobody won."""
    end = result.seconds
    times = sorted(at for each in tallies for _, _, at in each.acknowledged if 0 <= at < end)
    began, ended = max(pairwise([0.0, *times, end]), key=lambda pair: pair[1] - pair[0])
    wins = Counter(map(int, times))
    return replace(
        result,
        timeline=tuple(wins[second] for second in range(math.ceil(end))),
        longest_pause_ms=(ended - began) * 1e3,
        longest_pause_at=began,
    )


def _titled(results: Sequence[Result]) -> list[tuple[str, Result]]:
    """Return the duels that show a timeline, each with its title."""
    swept, titled = varying(results), []
    for each in results:
        if each.timeline and each.seconds >= MIN_SECONDS:
            parts = [each.strategy, f"{each.proposers} proposer{'s' * (each.proposers > 1)}"]
            parts += [f"{column.heading} {getattr(each, column.field):g}" for column in swept]
            pause = (
                f"longest pause {each.longest_pause_ms:,.0f} ms, at {each.longest_pause_at:.1f} s"
            )
            titled.append((f"{', '.join(parts)}: {pause}", each))
    return titled


def text(results: Sequence[Result]) -> str:
    """Return the timelines, after an empty line."""
    lines = [""]
    for title, result in _titled(results):
        lines.append(f"{title}. Decisions in each second:")
        for start in range(0, len(result.timeline), _PER_LINE):
            wins = "".join(f"{each:7,}" for each in result.timeline[start : start + _PER_LINE])
            lines.append(f"{start:5} s{wins}")
        lines += [f"{each}." for each in result.absences]
    return "\n".join(lines)


def height(results: Sequence[Result]) -> int:
    """Return how much of a picture :func:`draw` takes."""
    return sum(_ROW + _LANE * len(each.absences) for _, each in _titled(results))


def draw(picture: Picture, results: Sequence[Result], left: int, top: int, width: int) -> None:
    """Draw a bar for each second, before a band for the longest pause, and the absences."""
    for title, result in _titled(results):
        bottom, per_second = top + _ABOVE + _BARS, width / result.seconds
        size = min(15, int(width / text_width(title, 1.1)))
        picture.text(left, bottom - _BARS - 22, title, font_size=size, font_weight="bold")
        picture.add(
            "rect",
            x=left + (result.longest_pause_at or 0) * per_second,
            y=bottom - _BARS,
            width=max((result.longest_pause_ms or 0) / 1e3 * per_second, 1.0),
            height=_BARS + 6,
            fill="#f4a6a6",
        )
        ticks = round_ticks([*result.timeline, 5], None)
        for tick in ticks:
            y = bottom - _BARS * tick / ticks[-1]
            picture.line((left, y), (left + width, y), stroke=GRID)
            picture.text(left - 8, y, f"{tick:,g}", "end")
        for second, wins in enumerate(result.timeline):
            tall, wide = _BARS * wins / ticks[-1], min(result.seconds - second, 1) * per_second
            x, y = left + second * per_second + 0.05 * wide, bottom - tall
            picture.add("rect", x=x, y=y, width=0.9 * wide, height=tall, fill="#0b62c4")
        for tick in round_ticks([result.seconds], None):
            if tick <= result.seconds:
                picture.text(left + tick * per_second, bottom + 18, f"{tick:g}", "middle")
        label = "decisions in each second; the longest pause is red"
        picture.text(left + width / 2, bottom + 38, label, "middle", fill=GREY)
        top += _ROW
        for each in result.absences:
            y = top + 10
            times = each.went_away_at, each.came_back_at or result.seconds
            since, until = (left + min(at, result.seconds) * per_second for at in times)
            picture.line((since, y), (max(until, since + 1), y), stroke=_AWAY, stroke_width=6)
            for x in (since, until)[: 1 + bool(each.came_back_at)]:
                ends = (x, bottom - _BARS), (x, bottom + 6)  # dashed, so that a pause shows through
                picture.line(*ends, stroke=_AWAY, stroke_width=2, stroke_dasharray="5 4")
            x = max(min(since, left + width - text_width(str(each))), left)
            picture.text(x, y + 14, str(each))
            top += _LANE
