"""The result of a run as text for people."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from tests.checkers.linearizability.history import WRITING, Operation, Outcome

from .direct_writers import ENDS
from .run import Result


def summary(result: Result) -> Iterator[str]:
    """Yield lines that say how the calls ended, and how long writes were held up."""
    history, faults = result.history, result.faults
    kinds = Counter(
        (_name(operation), operation.outcome if operation.ended < float("inf") else "killed")
        for operation in history
    )
    outcomes = [*Outcome, "killed"]
    yield f"{'':10}" + "".join(f"{each:>10}" for each in outcomes)
    for call in sorted({call for call, _ in kinds}):
        yield f"{call:10}" + "".join(f"{kinds[call, each] or '':>10}" for each in outcomes)
    yield f"{len(history)} calls on {len({each.key for each in history})} keys"
    yield f"{len(result.holds)} blocks held a lock or a permit, or kept a value"
    yield f"{result.steps['direct reads']} reads were completed in the caller's thread"
    won, continued, interrupted = (result.steps[f"direct {end}"] for end in ENDS)
    yield f"{won} writes were completed there, {continued} continued, and {interrupted} interrupted"
    yield f"{result.steps['awaited']} versions were learned by Await"
    yield f"{result.steps['early Accepts']} writes sent an early Accept"
    yield f"{result.steps['pair votes']} votes were cast at a pair ballot"
    for calls in "writes", "settles":
        told, won = (result.steps[f"{calls} told of {of}"] for of in ("a winner", "their own win"))
        yield f"{told} {calls} were told who has won a dropped version; {won} had won it"
    yield f"{result.steps['jobs succeeded']} of {result.steps['jobs began']} claimed jobs were done"
    yield f"{result.steps['backups']} backups were checked"
    if bank := [f"{n} {step[5:]}" for step, n in sorted(result.steps.items()) if "bank " in step]:
        yield "in the bank: " + ", ".join(bank)
    wrote, saw, missed = (result.steps[f"audit {each}"] for each in ("wrote", "saw", "missed"))
    yield f"{wrote} audited changes were delivered {saw} times, with {missed} Compacted"
    if result.http:
        yield "over HTTP: " + ", ".join(f"{n} {step}" for step, n in sorted(result.http.items()))
    yield "faults: " + ", ".join(f"{count} {name}" for name, count in sorted(faults.items()))
    yield f"longest time between two writes done: {longest_gap(history):.2f} s"
    yield f"from the healing to the last goodbye: {result.recovery:.2f} s"


def longest_gap(history: list[Operation]) -> float:
    """Return the longest time, in seconds, in which no write succeeded."""
    times = sorted(
        operation.ended
        for operation in history
        if operation.outcome is Outcome.OK and operation.call in WRITING
    )
    return max((second - first for first, second in pairwise(times)), default=0.0)


def _name(operation: Operation) -> str:
    has_version = operation.call == "get" and operation.ver is not None
    return "get ver" if has_version else operation.call
