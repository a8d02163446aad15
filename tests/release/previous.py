"""The previous release, and whether a protocol or a data format has been added since."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

_NUMBER = r"^(LOWEST|HIGHEST|[A-Z_]*FORMAT[A-Z_]*)(: Final)? = [0-9]+"


def previous_release(root: Path) -> str:
    """Return the first commit of ``RELEASES``. nox may be missing, so its file is not imported."""
    text = (root / "noxfile.py").read_text(encoding="utf-8")
    return re.findall(r'RELEASES = \{\s*"[\d.]+": "(\w+)"', text)[0]


def has_new_format(root: Path, commit: str) -> bool:
    """Return whether the number of a protocol or a format differs from a commit's, or may do so."""
    before = format_numbers(root, commit)
    return not before or before != format_numbers(root, "--untracked")


def format_numbers(root: Path, tree: str) -> list[str]:
    """Return the constants that number protocols and formats, or nothing if Git lacks the tree."""
    command = "git", "grep", "-hoE", "-e", _NUMBER, tree, "--", "paxoskv"
    found = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    return sorted(found.stdout.splitlines())
