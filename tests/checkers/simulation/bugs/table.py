"""The table of planted bugs, and the driver that searches for one of them."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import trio

from tests.checkers.conftest import Search
from tests.checkers.simulation.run import simulate
from tests.support.breaks import Break, applied

CRASHES = "kill", "power cut"

# Violations that many bugs cause.
FORGOTTEN = "has only .* but it had promised|had told of version"
TWO_CHOSEN = "is chosen as well"
FALSE_BELIEF = "believes that .* is chosen"
STALE = "^older than |was there, says .* and later not yet|^there was a value, says"
NO_HANDOVER = "begins without a handover"
NOT_CHOSEN = "was told before it was chosen"
DENIED = "^nobody proposed what version"

_OUTDATED = re.compile(r"\b(Type|Attribute|Name|Value)Error\b")


@dataclass(frozen=True)
class Runs:
    """The runs in which a bug shows. The first five fields are arguments of ``simulate``.

    Attributes:
        seeds: within how many seeds the bug is found.
        setup: patches that are no bugs themselves, but make a bug show sooner.
    """

    work: str
    seconds: float
    faults: Sequence[str] | None = None
    brief: bool = True
    table: str | None = None
    seeds: int = 150
    setup: Sequence[Break] = ()

    def but(self, **changes: Any) -> Runs:
        return replace(self, **changes)

    def violations(self, seed: int, *patches: Break) -> list[str]:
        with applied(*self.setup, *patches):
            arguments = seed, self.seconds, self.faults, self.work
            return simulate(*arguments, brief=self.brief, table=self.table).violations


class Bug(NamedTuple):
    """A row of the table. ``violation`` is a regular expression for what a run must report."""

    patch: Break
    runs: Runs
    violation: str


BUGS: dict[str, Bug] = {}


def add(name: str, patch: Break, runs: Runs, violation: str) -> None:
    """Add a row."""
    name = name.replace(" ", "_")
    assert name not in BUGS, name
    BUGS[name] = Bug(patch, runs, violation)


def bug(
    owner: Any, name: str, runs: Runs, violation: str, needs: Break | None = None
) -> Callable[[Callable[[Any], Any]], None]:
    """Add a row for the decorated function, which makes a wrong attribute from the right one."""
    return lambda make: add(make.__name__, Break(owner, name, make, needs), runs, violation)


async def do_nothing(*_: object) -> None:
    """Take the place of an async function."""
    await trio.lowlevel.checkpoint()


def find(planted: Bug, search: Search) -> None:
    """Fail unless some seed shows the bug's violation with the patch, and not without it."""

    def expected(violations: list[str]) -> list[str]:
        return [each for each in violations if re.search(planted.violation, each)]

    def shows(seed: int) -> list[str]:
        violations = planted.runs.violations(seed, planted.patch)
        for each in violations:
            assert not _OUTDATED.search(each), f"the patch is out of date: {each}"
        if violations and not expected(violations):
            print(f"seed {seed} shows another violation: {violations[0]}")
        return expected(violations)[:1]

    seed = search(planted.runs.seeds, shows)
    assert not expected(planted.runs.violations(seed)), "the violation is not due to the bug"
