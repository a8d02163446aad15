"""Runs other programs beside a test, and leaves nothing of them behind."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import trio


@asynccontextmanager
async def running(command: Sequence[str], log: Path, **options: Any) -> AsyncIterator[trio.Process]:
    """Run a program for the block. At the end, kill its process group and print its output."""
    with log.open("ab") as file:
        process = await trio.lowlevel.open_process(
            command,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
            **options,
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            await process.wait()
        print(log.read_text())
