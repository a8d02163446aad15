"""Results as JSON files, and whether they may be published."""

from __future__ import annotations

import json
import math
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import paxoskv
from bench.report import OURS, Record, label
from bench.report.machine import sentence
from bench.report.provenance import MIN_RUNS, PROGRAM

RESULT_NAME: Final = "%Y%m%d-%H%M%S"
"""The name of a result: the time at which its run began."""

_STORED_AS: Final = {"wrappers": "doors"}
"""The workloads that have another name in result files."""


def new_result(results: Path) -> Path:
    """Return where to save a new result in a directory. Later ones sort after earlier ones."""
    results.mkdir(exist_ok=True, parents=True)
    return results / time.strftime(f"{RESULT_NAME}.json")


def save(
    path: Path,
    machine: dict[str, str],
    records: Sequence[Record],
    command: str = "",
    incomplete: Iterable[str] = (),
) -> None:
    """Write a result to a file, atomically.

    Args:
        path: the file.
        machine: where it was measured.
        records: what was measured.
        command: the command that measured it.
        incomplete: the workloads of which it lacks a part.
    """
    result = {"machine": machine, "records": _renamed(records, _STORED_AS)}
    new = path.with_suffix(".new")
    new.write_text(json.dumps({**result, "command": command, "incomplete": sorted(incomplete)}))
    new.replace(path)


def load(path: Path) -> tuple[dict[str, str], list[Record]]:
    """Return the machine and the records of a result, which may be of an earlier release."""
    result = json.loads(path.read_text())
    records = [record for each in result["records"] if (record := _upgraded(each))]
    names = {stored: name for name, stored in _STORED_AS.items()}
    return result["machine"], _renamed(records, names)


def _renamed(records: Iterable[Record], names: dict[str, str]) -> list[Record]:
    return [{**each, "workload": names.get(each["workload"], each["workload"])} for each in records]


def _upgraded(record: Record) -> Record | None:
    """Return a record of release 0.1 or 0.2 in today's form; None if it is no longer measured."""
    workload = record["workload"]
    if workload == "stalls":
        return {"seconds": 120.0, **record}  # the default, which 0.2 did not record
    if workload == "recovery" or "varied" in record or "in memory" in record.get("system", ""):
        return None
    if "repetition" not in record:  # only 0.1 has it
        return record
    if workload in ("latency", "throughput"):
        if record["processes"] > 1:
            return None
        workload = "calls"
    names = {"client_cpu": "clients", "member_cpu": "members"}
    return {
        **{names.get(name, name): value for name, value in record.items()},
        "workload": workload,
        "system": record["system"].replace("floor", "echo"),
        "member": "a member",
    }


def by_workload(records: Iterable[Record]) -> dict[str, list[Record]]:
    """Return the records of each workload."""
    found: dict[str, list[Record]] = {}
    for record in records:
        found.setdefault(record["workload"], []).append(record)
    return found


class Measurement(NamedTuple):
    """What one result file has of one workload.

    Attributes:
        command: the command that made the file.
        complete: whether that command measured all of the workload.
    """

    workload: str
    records: Sequence[Record]
    machine: dict[str, str]
    command: str
    complete: bool
    path: Path

    @property
    def runs(self) -> int:
        """The number of runs of the figure that has the fewest."""
        return min(Counter((label(one), one.get("system", OURS)) for one in self.records).values())

    @property
    def objection(self) -> str:
        """Why it must not be published; "" if it may."""
        if (release := self.machine.get("paxoskv", "?")) != paxoskv.__version__:
            return f"it is of paxoskv {release}, and this is {paxoskv.__version__}"
        if not self.complete:
            return "only a part of it was measured"
        if self.runs < MIN_RUNS:
            return f"it has {self.runs} of the {MIN_RUNS} runs that a figure needs"
        if any(math.isnan(record.get("clients", 0)) for record in self.records):
            return "a run completed no call"  # so it has no figures, and there is no median
        return ""


def measurements(path: Path) -> list[Measurement]:
    """Return the workloads in a result file.

    Raises:
        ValueError: it is not a result file.
    """
    try:
        machine, records = load(path)
        stored = json.loads(path.read_text())
    except (ValueError, KeyError, TypeError):
        raise ValueError(f"{path} is not a result of `{PROGRAM}`") from None
    return [
        Measurement(
            workload,
            own,
            machine,
            stored.get("command") or f"{PROGRAM} full --only {workload}",  # 0.3 did not record it
            workload not in stored.get("incomplete", ()),
            path,
        )
        for workload, own in by_workload(records).items()
    ]


def latest(found: Iterable[Measurement]) -> list[Measurement]:
    """Return the last measurement of each workload.

    Raises:
        ValueError: these come from different machines.
    """
    chosen = [*{each.workload: each for each in found}.values()]
    for each in chosen:
        its, first = sentence(each.machine), sentence(chosen[0].machine)
        if its != first:
            raise ValueError(
                f"{each.path} is of {its}, and others are of {first}; "
                "name the results of one machine with --result"
            )
    return chosen
