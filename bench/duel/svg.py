"""Just enough SVG for the duel's pictures, so that they need no plotting library."""

from __future__ import annotations

from typing import Final
from unicodedata import east_asian_width
from xml.etree import ElementTree as ET

PAPER: Final = "#fbfbf9"
INK: Final = "#1f2937"
GREY: Final = "#6b7280"
GRID: Final = "#dcdcd6"

FONT_SIZE: Final = 13


def text_width(text: str, size: float = FONT_SIZE) -> float:
    """Return a width that a text does not exceed in the usual sans-serif fonts."""
    return size * sum(map(_ems, text))


def _ems(character: str) -> float:
    if east_asian_width(character) in {"W", "F"}:
        return 1.0
    return 0.38 if character in " .,:;'ijlrtf()" else 0.67


class Picture:
    """An SVG picture on a light background. Later elements cover earlier ones."""

    def __init__(self, title: str, width: float, height: float) -> None:
        self._root = ET.Element(
            "svg",
            _attributes(
                xmlns="http://www.w3.org/2000/svg",
                width=width,
                height=height,
                viewBox=f"0 0 {width:.1f} {height:.1f}",
                font_family="Helvetica, Arial, 'DejaVu Sans', sans-serif",
                font_size=FONT_SIZE,
                fill=INK,
            ),
        )
        self.add("title").text = title
        self.add("rect", width=width, height=height, fill=PAPER)

    def add(self, tag: str, **attributes: object) -> ET.Element:
        """Add an element. An underscore in the name of an attribute stands for a hyphen."""
        return ET.SubElement(self._root, tag, _attributes(**attributes))

    def text(self, x: float, y: float, text: str, anchor: str = "start", **style: object) -> None:
        """Add a line of text, vertically centred on ``y``. Markup in it stays text."""
        self.add("text", x=x, y=y + 0.35 * FONT_SIZE, text_anchor=anchor, **style).text = text

    def line(self, *points: tuple[float, float], stroke: str, **style: object) -> None:
        """Add a line through points."""
        self.add("polyline", points=_points(points), fill="none", stroke=stroke, **style)

    def polygon(self, *points: tuple[float, float], **style: object) -> None:
        """Add a filled shape."""
        self.add("polygon", points=_points(points), **style)

    def __str__(self) -> str:
        ET.indent(self._root, "")
        return f"{ET.tostring(self._root, encoding='unicode')}\n"


def _points(points: tuple[tuple[float, float], ...]) -> str:
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in points)


def _attributes(**attributes: object) -> dict[str, str]:
    return {
        name.replace("_", "-"): f"{value:.1f}" if isinstance(value, float) else str(value)
        for name, value in attributes.items()
    }
