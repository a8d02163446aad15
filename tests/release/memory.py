"""The last outcome of each step, which outlasts a run."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from .steps import Step

PASSED = "passed"

OUTDATED = "outdated"
"""The step has passed, but a file that it uses has changed since it began."""


class Outcome(NamedTuple):
    """What has become of a step.

    Attributes:
        digest: that of the step when it began.
        skips: the lines in which pytest has listed skipped tests.
        cpu: the CPU seconds of its processes, except those of Docker and of orphans.
    """

    result: str
    seed: int = 0
    digest: str = ""
    seconds: float = 0
    skips: Sequence[str] = ()
    cpu: float = 0


class Memory:
    """Keeps the outcomes and the logs in a folder of the repository, which Git must ignore."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / "build" / "release"
        self.folder.mkdir(parents=True, exist_ok=True)

    def log(self, step: Step) -> Path:
        return self.folder / f"{step.name}.log"

    def save(self, step: Step, outcome: Outcome) -> None:
        new = self.folder / f"{step.name}.new"
        new.write_text(json.dumps(outcome._asdict()))
        new.replace(new.with_suffix(".json"))

    def _load(self, step: Step) -> Outcome | None:
        try:
            return Outcome(**json.loads((self.folder / f"{step.name}.json").read_text()))
        except (FileNotFoundError, ValueError):  # a power cut may leave an empty file
            return None

    def outcome(self, step: Step) -> Outcome:
        """Return the last outcome. A pass holds only as long as the step's files are the same."""
        last = self._load(step) or Outcome("not run")
        if last.result == PASSED and last.digest != step.digest(self.root):
            return last._replace(result=OUTDATED)
        return last

    def has_passed(self, step: Step) -> bool:
        return self.outcome(step).result == PASSED

    def seed(self, step: Step) -> int:
        """Return the last seed unless it has passed, whatever has changed since, or a fresh one."""
        last = self._load(step)
        return last.seed if last and last.result != PASSED else random.randrange(1, 10**9)
