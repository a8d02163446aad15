"""Run the check at its full size. Exit with 1 if anything keeps growing."""

from __future__ import annotations

import sys
import time
from statistics import median

import trio

from .run import Plan, run
from .verdict import Cycle, trends


def report(progress: str, cycle: Cycle) -> None:
    """Print the median of each series of a cycle."""
    print(time.strftime("%X"), progress)
    for resource in sorted({resource for resource, _ in cycle}):
        levels = [
            f"{process} {resource.show(median(samples))}"
            for (each, process), samples in cycle.items()
            if each is resource
        ]
        print(f"    {resource.name}: {', '.join(levels)}", flush=True)


if __name__ == "__main__":
    found = trends(trio.run(run, Plan(), report))
    print(*found, sep="\n")
    sys.exit(any(each.grows for each in found))
