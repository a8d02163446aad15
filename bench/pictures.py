"""The pictures of the page of figures, as SVG with a light background.

They must be readable at half the width of a page, so the text is large, and there are few lines.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

from .report import Record

if TYPE_CHECKING:
    from matplotlib.axes import Axes

STYLES: Final[dict[str, dict[str, Any]]] = {
    "paxoskv": {"color": "#0b62c4", "marker": "o", "zorder": 4},
    "etcd": {"color": "#c2410c", "marker": "s", "zorder": 3},
    "PySyncObj": {"color": "#15803d", "marker": "^"},
    "echo": {"color": "#6b7280", "marker": "x", "linestyle": ":"},
}
"""The style of each system in all pictures. They can be told apart without colours too."""

RC: Final[Any] = {
    "figure.facecolor": "#fbfbf9",
    "savefig.facecolor": "#fbfbf9",
    "axes.facecolor": "#fbfbf9",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.color": "#dcdcd6",
    "font.size": 15,
    "axes.titlesize": 16,
    "lines.linewidth": 2.6,
    "lines.markersize": 9,
    "svg.hashsalt": "paxoskv",
    "figure.constrained_layout.use": True,
}


def plot(
    axes: Axes, records: Sequence[Record], field: str, title: str, x: str, y: str, *, log: bool
) -> None:
    """Draw a curve for each system: the medians of a number against the number of callers.

    Args:
        axes: where to draw.
        records: the records.
        field: the number.
        title: the title.
        x: the label of the x axis.
        y: the label of the y axis.
        log: whether the y axis is logarithmic. The x axis is.
    """
    found: dict[str, dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
    for record in records:
        found[record["system"]][record["callers"]].append(record[field])
    for system, points in found.items():
        curve = sorted((callers, median(values)) for callers, values in points.items())
        axes.plot(*zip(*curve, strict=True), label=system, **STYLES[system])
    axes.set(title=title, xlabel=x, ylabel=y)
    ticks = sorted({record["callers"] for record in records})
    axes.set_xscale("log", base=2)
    axes.set_xticks(ticks, list(map(str, ticks)))
    axes.minorticks_off()
    if log:
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter("{x:,g}")


def duel(records: Sequence[Record], rate: Axes, fairness: Axes) -> None:
    """Draw how many versions are written, and how fairly, against the number of writers."""
    duels = [record for record in records if record["workload"] == "duel"]
    writers = "writers of one key"
    plot(rate, duels, "rate", "One key: rate", writers, "versions/s", log=True)
    plot(fairness, duels, "fairness", "One key: fairness", writers, "Jain's index", log=False)
    fairness.set_ylim(0, 1.05)


def throughput(records: Sequence[Record], rate: Axes, times: Axes) -> None:
    """Draw writes of new keys per second, and how long one takes, against the number of callers."""
    writes = [
        record
        for record in records
        if record["workload"] == "calls"
        and record["operation"] == ("set" if record["system"] == "paxoskv" else "put")
    ]
    callers = "concurrent callers"
    plot(rate, writes, "rate", "New keys: rate", callers, "writes/s", log=True)
    plot(times, writes, "median", "New keys: median", callers, "ms", log=True)


PICTURES: Final[dict[str, Callable[[Sequence[Record], Axes, Axes], None]]] = {
    "duel": duel,
    "throughput": throughput,
}
"""Draws the two halves of each picture."""


def draw(records: Sequence[Record], directory: Path) -> list[Path]:
    """Draw all pictures, and return the files.

    Args:
        records: the records, of `calls` and `duel` at least.
        directory: where the files go.
    """
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    directory.mkdir(parents=True, exist_ok=True)
    files = []
    for name, picture in PICTURES.items():
        with plt.rc_context(RC):
            figure, axes = plt.subplots(1, 2, figsize=(11, 5))
            picture(records, *axes)
            handles, labels = axes[0].get_legend_handles_labels()
            figure.legend(handles, labels, loc="outside lower center", ncols=5, frameon=False)
            files.append(directory / f"{name}.svg")
            figure.savefig(files[-1], metadata={"Date": None})
            plt.close(figure)
    return files
