"""What the documents show of the results: the page of figures, and a few lines of the README."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from textwrap import fill
from typing import Final

from .machine import sentence, versions
from .report import COLUMNS, OURS, Record, growth_table, head, row, what
from .summary import HEADLINES, LINES, PEER, SYSTEMS, table

ROOT: Final = Path(__file__).parents[1]
"""Where the README and `docs/` are."""

BEGIN: Final = "<!-- figures: written by `python -m bench readme` -->\n"
END: Final = "<!-- end of figures -->\n"
"""The figures of the README stand between these two lines."""

DUEL_BEGIN: Final = "<!-- duel: written by `python -m bench duel --docs` -->\n"
DUEL_END: Final = "<!-- end of duel -->\n"
"""The figures of the duel stand between these two lines, on both pages."""

WIDTH: Final = 100
"""The length of a line of text."""

_PAGE: Final = """\
# Figures

<!-- Written by `python -m bench readme`. The text is in bench/pages.py. -->

## Duelling proposers

Proposer processes compete for the next version of one key. A *round* is one fan-out to the
acceptors, or one compare-and-set request to etcd; a *decision* is a version that is chosen.
`python -m bench duel` measures this in about a minute; the strategies and the columns are defined
in [bench/README.md](../bench/README.md#the-duel).

{duel}
## Beside other systems

Three members and their clients share one machine. Values have 100 bytes, and a write is on the
disks of a majority before it counts, except with PySyncObj, which never flushes. The echo has no
consensus and no keys: it shows what the machine takes for a round trip and a flush. *Better by*
compares paxoskv with etcd; below 1, etcd is better.

{table}

![New keys: writes a second, and the time of one, by the number of callers](pictures/throughput.svg)

![One key: versions a second, and fairness, by the number of writers](pictures/duel.svg)

## With many keys

{growth}

First reads are measured with all tables in the system's cache, and with none. Without it, a key
costs a read from the disk once the keys outgrow the acceptor's [own memory](storage.md#memory).
The newest keys add nothing on disk: they are still in the journal, whose size is fixed. All these
clusters run at once, so compare the columns with each other, and not with the table above.

## Replacing a member

One of three is dead, and 16 callers write meanwhile.

{members}

## From threads and from asyncio

Processor time for each call.

{doors}

## How it was measured

{machine}

Each figure is the median of its runs. The more other processes used of the processors, the less
rates and times say. [bench/README.md](../bench/README.md) has the method, and what is not measured.

{runs}
"""


def split_duel(page: str) -> tuple[str, str, str] | None:
    """Return the text before, between and after the duel's two lines; None: they are not there."""
    before, _, rest = page.partition(DUEL_BEGIN)
    between, end, after = rest.partition(DUEL_END)
    return (before, between, after) if end else None


def figures(machine: dict[str, str], records: Sequence[Record], old: str) -> str:
    """Return the page of figures, from records of all workloads and the duel of the old page."""
    _, duel, _ = split_duel(old) or ("", "", "")
    return _PAGE.format(
        duel=f"{DUEL_BEGIN}{duel}{DUEL_END}",
        table=table(records, LINES, SYSTEMS[2:]),
        growth=growth_table([record for record in records if record["workload"] == "growth"]),
        members=_own_table("members", records),
        doors=_own_table("doors", records),
        machine=fill(f"{sentence(machine)}; {versions(machine)}.", WIDTH),
        runs=_runs(records),
    )


def _own_table(workload: str, records: Sequence[Record]) -> str:
    """Return the table of a workload that only paxoskv has, and that runs once."""
    columns = COLUMNS[workload]
    lines = head(["", *(column.heading for column in columns)])
    lines += [
        row([what(each), *(column.show(each[column.field]) for column in columns)])
        for each in records
        if each["workload"] == workload
    ]
    return "\n".join(lines)


def _runs(records: Sequence[Record]) -> str:
    """Return a table of how often each workload ran, and how busy the machine was otherwise."""
    lines = head(["command", "runs", "other processes"])
    for workload in dict.fromkeys(record["workload"] for record in records):
        own = [record for record in records if record["workload"] == workload]
        runs = min(Counter((what(each), each.get("system", OURS)) for each in own).values())
        others = [record["others"] for record in own if "others" in record]
        busy = f"{max(median(others), 0):.0f} %" if others else ""
        lines.append(row([f"`python -m bench full --only {workload}`", str(runs), busy]))
    return "\n".join(lines)


def with_headlines(readme: str, machine: dict[str, str], records: Sequence[Record]) -> str:
    """Return the text of the README with new figures.

    Raises:
        ValueError: it has no place for them.
    """
    before, _, rest = readme.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not end:
        raise ValueError(f"the README needs these two lines:\n{BEGIN}{END}".strip())
    text = fill(
        f"Beside {PEER}, with three members and their clients on one machine of {machine['cores']} "
        "cores, and values of 100 bytes, on disk ([all figures](docs/figures.md)):",
        WIDTH,
    )
    return f"{before}{BEGIN}\n{text}\n\n{table(records, HEADLINES)}\n\n{END}{after}"
