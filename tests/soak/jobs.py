"""What the soak test runs. Each job is a command that names its seed, so it can be repeated."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from random import Random

from tests.checkers.model.configs import LARGE
from tests.checkers.model.locks import SCENES

Job = tuple[str, ...]
"""The arguments of ``python``."""

PROPERTIES = "-m", "pytest", "-q", "-m", "hypothesis", "--hypothesis-profile=random"
QUICK = "-m", "pytest", "-q", "-n", "4", "--dist", "worksteal", "-m", "quick"
CHAOS = "-m", "tests.checkers.chaos"


def jobs(seed: int) -> Iterator[Job]:
    """Yield jobs without end. Each round has one of every kind, so a short run has them all."""
    rng = Random(seed)
    systems = [*LARGE, *SCENES]
    rng.shuffle(systems)
    for number in count():
        fresh = str(rng.randrange(10**9))
        acceptors = rng.choice("335")
        yield "-m", "tests.checkers.simulation", "--first", fresh, "--seeds", "2"
        yield "-m", "tests.checkers.starvation", "--first", fresh, "--seeds", "15", "--writes=400"
        yield *CHAOS, "--seed", fresh, "--seconds", "60", "--acceptors", acceptors
        yield *QUICK, f"--seed={fresh}", f"--lag={number % 3 + 1}"
        yield *PROPERTIES, f"--hypothesis-seed={fresh}"
        yield "-m", "tests.checkers.proof", "--first", fresh, "--schedules", "1000"
        yield "-m", "tests.checkers.model", "--only", systems[number % len(systems)]
