"""Ends the servers of a measurement that was killed, and removes their directories.

After SIGKILL, a measurement cannot clean up. So it names its servers and directories to another
process, the janitor, whose input ends when the measurement does. Linux's parent-death signal would
leave the directories, and would come as soon as the *thread* ends with which trio starts a process.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import IO, Final

END_TIMEOUT: Final = 10.0
"""Seconds that a killed server may take to end, before its directory is removed anyway."""

_input: Final[ContextVar[Callable[[], IO[bytes] | None]]] = ContextVar("janitor")


@contextmanager
def employed() -> Iterator[None]:
    """Let :func:`entrust` work in this block. The janitor starts when it is first needed."""

    @cache
    def start() -> IO[bytes] | None:
        # In a session of its own, it survives a signal to the whole process group.
        command = sys.executable, "-I", "-S", __file__
        process = subprocess.Popen(command, 0, stdin=subprocess.PIPE, start_new_session=True)
        return stack.enter_context(process).stdin

    with ExitStack() as stack:
        stack.callback(_input.reset, _input.set(start))
        yield


def entrust(item: int | str) -> None:
    """Name a server by its process id, or a temporary directory by its path."""
    if (start := _input.get(None)) and (pipe := start()):
        with suppress(BrokenPipeError):  # the measurement does not depend on its janitor
            pipe.write(f"{json.dumps(item)}\n".encode())


def _start_time(pid: int) -> str | None:
    """Return what tells a process from a later one with the same id; None if it has ended."""
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return None if fields[0] == "Z" else fields[19]
    return None


def _serve() -> None:
    servers, directories = [], []
    for item in map(json.loads, sys.stdin):
        if isinstance(item, str):
            directories.append(item)
        else:
            servers.append((item, _start_time(item)))
    for pid, started in servers:
        end = time.monotonic() + END_TIMEOUT
        while started and _start_time(pid) == started and time.monotonic() < end:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)
    for path in directories:
        shutil.rmtree(path, ignore_errors=True)


if __name__ == "__main__":
    _serve()
