"""Notices a member that has ended or was stopped, whose figures would be those of another setup."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

LOG_LINES: Final = 12
"""How much of a member's log an error shows."""


class MemberError(RuntimeError):
    """A member has failed, although the measurement needs it."""


def check(name: str, process: trio.Process, log: Path | None = None) -> None:
    """Raise :exc:`MemberError` if a process has ended, or a signal has stopped it."""
    if (code := process.poll()) is not None:
        how = f"was killed by signal {-code}" if code < 0 else f"has ended with code {code}"
        raise failure(f"{name} {how}", log)
    with suppress(OSError):  # a system without /proc
        if Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T":
            raise failure(f"{name} was stopped by a signal", log)


def failure(what: str, log: Path | None) -> MemberError:
    """Return the error that says what has happened to a member, with the end of its log."""
    lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:] if log else []
    end = "".join(f"\n  {line}" for line in lines)
    return MemberError(f"{what}, so the figures would be wrong" + (end and f". Its log ends:{end}"))
