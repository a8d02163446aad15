"""What the plots have in common: markers, and the ticks of an axis."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from .svg import Picture


class Style(NamedTuple):
    """The colour of a curve, and its marker: a regular polygon, so that colour is not needed."""

    colour: str
    corners: int
    rotation: float = 0.0
    dashes: str = "none"
    is_hollow: bool = False


def round_ticks(values: Sequence[float], log_from: float | None) -> list[float]:
    """Return round numbers from the origin of an axis to the highest value or just beyond."""
    if log_from:
        low = math.floor(math.log10(max(min(values), log_from)))
        high = math.ceil(math.log10(max(*values, 10.0 ** (low + 1))))
        return [10.0**power for power in range(low, high + 1)]
    highest = max(*values, 1.0)
    unit = 10.0 ** math.floor(math.log10(highest / 5))
    step = next(unit * factor for factor in (1, 2, 5, 10) if 5 * unit * factor >= highest)
    return [step * index for index in range(math.ceil(highest / step) + 1)]


def marker(picture: Picture, style: Style, x: float, y: float, ring: int = 0) -> None:
    """Draw a marker. A ``ring`` is an outline around so many others, which it would hide."""
    radius = (5 + 6 / style.corners) * (1 + 0.9 * ring**0.5)
    angles = (math.tau * (style.rotation + each / style.corners) for each in range(style.corners))
    corners = ((x + radius * math.sin(angle), y - radius * math.cos(angle)) for angle in angles)
    outline = {"fill": "none", "stroke": style.colour, "stroke_width": 1.5}
    picture.polygon(*corners, **(outline if ring or style.is_hollow else {"fill": style.colour}))
