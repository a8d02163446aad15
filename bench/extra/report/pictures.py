"""The pictures of `python -m bench readme`, as SVG with a light background.

They must be readable at half the width of a page, so the text is large, and there are few lines.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

from bench.harness.progress import say
from bench.report import Record

from .results import by_workload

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
    """Draw throughput and fairness against the number of writers."""
    writers = "writers of one key"
    plot(rate, records, "rate", "One key: throughput", writers, "versions/s", log=True)
    plot(fairness, records, "fairness", "One key: fairness", writers, "Jain's index", log=False)
    fairness.set_ylim(0, 1.05)


def throughput(records: Sequence[Record], rate: Axes, times: Axes) -> None:
    """Draw the throughput and latency of writing new keys against the number of callers."""
    writes = [
        record
        for record in records
        if record["operation"] == ("set" if record["system"] == "paxoskv" else "put")
    ]
    callers = "concurrent callers"
    plot(rate, writes, "rate", "New keys: throughput", callers, "writes/s", log=True)
    plot(times, writes, "median", "New keys: median latency", callers, "ms", log=True)


PICTURES: Final = {"duel": duel, "calls": throughput}
"""The function that draws the two panels of a workload. Its name is also that of the file."""


def draw(records: Sequence[Record], directory: Path) -> list[Path]:
    """Draw the pictures for which there are records, and return the files.

    Args:
        records: the records.
        directory: where the files go.
    """
    measured = {name: own for name, own in by_workload(records).items() if name in PICTURES}
    if not measured:
        return []

    if not find_spec("matplotlib"):
        say("the pictures are skipped: pip install matplotlib")
        return []

    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    directory.mkdir(parents=True, exist_ok=True)
    files = []
    for workload, own in measured.items():
        picture = PICTURES[workload]
        with plt.rc_context(RC):
            figure, axes = plt.subplots(1, 2, figsize=(11, 5))
            picture(own, *axes)
            handles, labels = axes[0].get_legend_handles_labels()
            figure.legend(handles, labels, loc="outside lower center", ncols=5, frameon=False)
            files.append(directory / f"{picture.__name__}.svg")
            figure.savefig(files[-1], metadata={"Date": None})
            plt.close(figure)
    return files
