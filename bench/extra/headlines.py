"""``python -m bench headlines``: the main comparisons, each as a range over separate runs.

The repetitions of one run share the machine's state of that minute, so their median looks more
certain than it is: a "1.1x faster" may be a "1.2x slower" an hour later. This command measures only
a few rows, which takes a few minutes, so that it can be run several times.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

import paxoskv
from bench.report import Record, pages
from bench.report.provenance import MIN_RUNS, PROGRAM
from bench.report.summary import heading
from bench.systems import System
from bench.workloads import Part
from bench.workloads.interleaved import Interleaved, supports
from bench.workloads.outage import Outage

from .report.results import RESULT_NAME, load, measurements
from .report.sections import HEADLINES
from .workloads import WORKLOADS, Scale, Stalls

SCALE: Final = Scale(peers=("etcd",), repetitions=3, stall_seconds=20.0)

MIN_SPREAD: Final = timedelta(hours=1)
"""The least time from the start of the first run to the start of the last."""

_LINES: Final = [line for lines in HEADLINES.values() for line in lines]

NAMES: Final = [*dict.fromkeys(line.wanted["workload"] for line in _LINES)]
"""The workloads that the rows come from."""


def plan(name: str, scale: Scale, systems: Sequence[System]) -> Sequence[Part]:
    """Return those parts and loads of a workload that the rows need.

    Sustained writes and the failover take long, and are no close calls, so a run has each once.
    """
    if name == "stalls":
        return [Stalls(system, scale.stall_seconds) for system in systems]
    if name == "failover":
        return [Outage(system, "kill", "put", 0) for system in systems]
    parts = []
    for part in WORKLOADS[name](scale, systems):
        assert isinstance(part, Interleaved)
        loads = [
            load
            for load in part.loads
            if any(
                line.selects({**part.describe(load), "system": system.name}, system.name)
                for line in _LINES
                for system in part.systems
                if supports(system, load)
            )
        ]
        if loads:
            parts.append(replace(part, loads=loads))
    return parts


def publish(results: Path) -> None:
    """Write the ranges over all complete runs of this release in a directory into a report.

    Raises:
        ValueError: the runs are too few, too close in time, or of different machines.
    """
    runs: dict[datetime, list[Record]] = {}
    machines = []
    for path in sorted(results.glob("*.json")):
        found = measurements(path)
        machine, records = load(path)
        is_complete = {each.workload for each in found if each.complete} == {*NAMES}
        if is_complete and machine["paxoskv"] == paxoskv.__version__:
            runs[datetime.strptime(path.stem, RESULT_NAME)] = records
            machines.append(machine)
    if len(runs) < MIN_RUNS or max(runs) - min(runs) < MIN_SPREAD:
        raise ValueError(
            f"the report needs {MIN_RUNS} complete runs of this release, spread over at least an "
            f"hour, and {results} has {len(runs)}; run `python -m bench headlines` again later"
        )
    if any(each != machines[0] for each in machines):
        raise ValueError(f"the runs in {results} are of different setups; keep those of one")
    text = "\n\n".join(
        "\n".join([*heading(title), *(line.row_of_runs([*runs.values()]) for line in lines)])
        for title, lines in HEADLINES.items()
    )
    command = f"{PROGRAM} headlines"
    pages.write_report("headlines", pages.section(text, machines[0], command, len(runs)))
