"""A record of the steps whose order decides what a power cut leaves (R1)."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def recorded_steps(base: Path) -> Iterator[list[str]]:
    """Record the syncs, renames and deletions that Python makes in a directory. This needs Linux.

    A step reads like ``sync store`` or ``rename to founding/promise``. A sync of an empty file is
    left out, because the data is still in a buffer of the process. Random suffixes are cut off.
    """
    steps: list[str] = []

    def record(function: str, verb: str, argument: int = 0) -> None:
        original = getattr(os, function)

        def recording(*args: object, **options: object) -> None:
            original(*args, **options)
            target = args[argument]
            path = Path(f"/proc/self/fd/{target}" if verb == "sync" else target).resolve()
            if path.is_relative_to(base) and not (path.is_file() and not path.stat().st_size):
                steps.append(re.sub("-[0-9a-f]{16}", "", f"{verb} {path.relative_to(base)}"))

        patch.setattr(os, function, recording)

    with pytest.MonkeyPatch.context() as patch:
        for function in "fsync", "fdatasync":
            record(function, "sync")
        for function in "rename", "replace":
            record(function, "rename to", 1)
        for function in "unlink", "rmdir":
            record(function, "delete")
        yield steps
