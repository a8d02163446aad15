"""A step of a release, and the files that it uses."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from enum import Enum, auto
from fnmatch import fnmatchcase
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple


class Kind(Enum):
    """How a step shares the machine."""

    COMPUTES = auto()
    """No clock affects its verdict. One such step runs on each core, with the lowest priority."""

    TIMED = auto()
    """Its processes have deadlines, so only one such step runs at a time."""

    ALONE = auto()
    """It runs only if it is named: last, alone, and once all other chosen steps have passed."""


class Step(NamedTuple):
    """A command that must pass before a release.

    Attributes:
        command: a line for the shell. ``{seed}`` stands for a fresh seed, and ``{lag}`` for a
            member that this seed draws.
        uses: patterns of the files that can change its verdict. A leading ``!`` excludes files, the
            last pattern that matches decides, and ``*`` also matches a slash.
        is_soak: whether it belongs to the occasional soak, so that a release leaves it out.
    """

    name: str
    kind: Kind
    command: str
    uses: Sequence[str] = ("*",)
    is_soak: bool = False

    def command_with(self, seed: int) -> str:
        return self.command.replace("{seed}", str(seed)).replace("{lag}", str(seed % 3 + 1))

    def uses_file(self, name: str) -> bool:
        matching = [each for each in self.uses if fnmatchcase(name, each.removeprefix("!"))]
        return bool(matching) and not matching[-1].startswith("!")

    def digest(self, root: Path) -> str:
        """Return a hash of the command and of the files, also those that are not committed."""
        command = "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"
        listed = subprocess.check_output(command, cwd=root, text=True).split("\0")
        digest = sha256(self.command.encode())
        for name in sorted({*filter(self.uses_file, listed)}):
            if (path := root / name).is_file():
                digest.update(name.encode() + b"\0" + sha256(path.read_bytes()).digest())
        return digest.hexdigest()
