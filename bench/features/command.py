"""The command ``python -m bench features``."""

from __future__ import annotations

from functools import partial
from itertools import product
from typing import Final

import click

from bench import report
from bench.harness.running import run_until_signal
from bench.report.machine import describe
from bench.report.pages import measured_on, paragraph

from .measure import INTERFACES, ITEMS, KEYS_PER_CALL, measure
from .work import FEATURES

KEYS: Final = 1000, 10_000

_option = partial(click.option, multiple=True, show_default=True)


@click.command()
@_option("--only", type=click.Choice([*FEATURES]), help="Only this feature.")
@_option("--values", type=click.Choice([*ITEMS]), default=[*ITEMS], help="The size of the values.")
@_option("--keys", type=click.IntRange(min=1), default=KEYS, help="The number of keys.")
def features(only: tuple[str, ...], values: tuple[str, ...], keys: tuple[int, ...]) -> None:
    """Measure the CPU time of each feature through each interface, in 5 to 7 minutes.

    Each option may be given several times.
    """
    only = only or (*FEATURES,)
    runs = {run: run_until_signal(partial(measure, only, *run)) for run in product(values, keys)}
    lines = report.head(["feature", "for each", "values", "keys", *INTERFACES], texts=3)
    for name, ((size, count), costs) in product(dict.fromkeys(only), runs.items()):
        cells = [str(costs.get((name, interface), "")) for interface in INTERFACES]
        lines.append(report.row([name, FEATURES[name].unit, size, f"{count:,}", *cells]))
    legend = paragraph(
        "CPU time in µs: that of the caller or the gateway + that of all three members. There is "
        f"one call for {KEYS_PER_CALL} keys. The command's time for a call includes its start; "
        "that for a key or a change does not."
    )
    click.echo("\n\n".join(["\n".join(lines), legend, measured_on(describe())]))
