"""The table of figures: what a user wants to know, beside other systems."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final, Literal

from .machine import sentence
from .report import OURS, VARIANTS, Record, head, row

PEER: Final = "etcd"
"""The system that paxoskv is compared with."""

SYSTEMS: Final = (OURS, PEER, "ZooKeeper", "PySyncObj", "echo")
"""The systems that have a column."""

INSTEAD: Final = {"set": "put", "first": "get"}
"""What the other systems do where paxoskv does this.

They have no versions that are written once and for all, and no clients that remember values.
"""


@dataclass(frozen=True)
class Line:
    """A line of the table.

    Attributes:
        name: what it shows.
        wanted: what the records have whose numbers it shows.
        fields: the numbers. If there are several, their sum is shown too.
        form: the format of a number, with its unit.
        better: whether more or less is better; "": there is no ratio.
    """

    name: str
    wanted: Record
    fields: tuple[str, ...]
    form: str
    better: Literal["more", "less", ""]

    def values(self, records: Iterable[Record], system: str) -> list[float]:
        """Return the medians of the numbers of a system; none if it has no such records.

        If several members were killed or stopped, each in turn, this is the worst of their medians.
        """
        wanted = {**self.wanted, "system": system}
        if system != OURS and wanted.get("operation") in INSTEAD:
            wanted["operation"] = INSTEAD[wanted["operation"]]
        members: dict[object, list[Record]] = defaultdict(list)
        for record in records:
            if wanted.items() <= record.items() and record.keys() & VARIANTS <= wanted.keys():
                members[record.get("member")].append(record)
        medians = [
            [median(record[field] for record in own) for field in self.fields]
            for own in members.values()
        ]
        return max(medians, default=[])

    def show(self, values: Sequence[float]) -> str:
        """Return the numbers of a system as text."""
        if len(values) < 2:
            return "".join(map(self.form.format, values))
        parts = [round(value) for value in values]  # whole numbers, so that their sum is seen right
        return f"{' + '.join(map(str, parts))} = {self.form.format(sum(parts))}"

    def ratio(self, ours: Sequence[float], theirs: Sequence[float]) -> str:
        """Return how many times better paxoskv is."""
        if not (self.better and ours and theirs):
            return ""
        more = sum(ours) / sum(theirs)
        return f"{more if self.better == 'more' else 1 / more:.2f} x"


def _calls(operation: str, name: str, numbers: Iterable[int] = (1, 64, 256)) -> Iterable[Line]:
    for callers in numbers:
        wanted = {"workload": "calls", "operation": operation, "callers": callers}
        if callers == 1:
            yield Line(f"one {name}, median", wanted, ("median",), "{:,.2f} ms", "less")
        else:
            yield Line(f"{name}, {callers} callers", wanted, ("rate",), "{:,.0f}/s", "more")


def _processor(operation: str) -> Line:
    wanted = {"workload": "calls", "operation": operation, "callers": 64}
    name = f"processor time of a `{operation}`: client + members"
    return Line(name, wanted, ("clients", "members"), "{:,.0f} µs", "less")


def _failover(operation: str, who: str) -> Iterable[Line]:
    for event, done in ("kill", "killed"), ("stop", "stopped"):
        wanted = {"workload": "failover", "event": event, "operation": operation}
        name = f"a member is {done}: longest time without a write, {who}"
        yield Line(name, wanted, ("gap",), "{:,.0f} ms", "less")


def _lock(callers: int) -> Line:
    name = f"a lock passes to the next of {callers} processes, median"
    return Line(name, {"workload": "lock", "callers": callers}, ("median",), "{:,.2f} ms", "less")


def _stalls(name: str, field: str) -> Line:
    return Line(name, {"workload": "stalls"}, (field,), "{:,.1f} ms", "less")


_DUEL: Final = {"workload": "duel", "callers": 16}

LINES: Final = (
    *_calls("set", "`set` of a new key"),
    *_calls("put", "`put`"),
    *_calls("get", "`get` of the latest version", (1, 64)),
    *_calls("first", "the same, keys new to the client", (64,)),
    *map(_processor, ("set", "put", "get")),
    Line("16 writers of one key", _DUEL, ("rate",), "{:,.0f}/s", "more"),
    Line("their fairness (Jain's index; 1 is even)", _DUEL, ("fairness",), "{:.2f}", ""),
    *map(_lock, (2, 8)),
    *_failover("put", "16 writers"),
    *_failover("duel", "16 writers of one key"),
    Line(
        "`set`, 64 callers for a long time", {"workload": "stalls"}, ("rate",), "{:,.0f}/s", "more"
    ),
    _stalls("the same, median", "median"),
    _stalls("the same, 99.9th percentile", "p999"),
    _stalls("the same, the longest wait", "longest"),
)
"""All lines, in order."""

HEADLINES: Final = (
    *_calls("set", "`set` of a new key", (1, 64)),
    *_calls("get", "`get` of the latest version", (64,)),
    _lock(8),
    next(iter(_failover("put", "16 writers"))),
)
"""Those that the README shows."""


def table(records: Sequence[Record], lines: Iterable[Line], further: Sequence[str] = ()) -> str:
    """Return a table of the lines for which paxoskv has records; "" if there is none.

    Args:
        records: the records.
        lines: the lines.
        further: the systems that have a column besides paxoskv and etcd, if they have records.
    """
    further = [name for name in further if any(each.get("system") == name for each in records)]
    rows = []
    for line in lines:
        values = {system: line.values(records, system) for system in (OURS, PEER, *further)}
        if values[OURS]:
            ours, peer, *rest = map(line.show, values.values())
            rows.append(row([line.name, ours, peer, line.ratio(values[OURS], values[PEER]), *rest]))
    return "\n".join([*head(["", OURS, PEER, "better by", *further]), *rows]) if rows else ""


def summary(machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return the whole table, and where it was measured."""
    text = sentence(machine)
    if others := [record["others"] for record in records if "others" in record]:
        text += f"; other processes used {median(others):.0f} % of the processors meanwhile"
    return f"{table(records, LINES, SYSTEMS[2:])}\n\n{text}"
