"""The module ``work`` of the examples. It records who works when, in the current directory."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

EVENTS = "events.jsonl"
STALL = "stall"
"""While a file of this name exists, a report does not get done."""


def _record(event: str, number: int) -> None:
    with Path(EVENTS).open("a") as file:
        file.write(json.dumps([event, number, os.getpid()]) + "\n")


@contextmanager
def _alone(number: int) -> Iterator[None]:
    """Let the kernel tell whether anybody else is inside. It also knows who has been killed."""
    with Path("witness").open("w") as witness:
        try:
            fcntl.flock(witness, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _record("overlap", number)
        _record("began", number)
        yield


def build_report(number: int) -> None:
    with _alone(number):
        time.sleep(0.05)
        while Path(STALL).exists():
            time.sleep(0.05)
        _record("done", number)


def run_due_jobs(token: int) -> None:
    with _alone(token):
        time.sleep(0.5)


async def schedule(token: int) -> None:
    with _alone(token):
        await asyncio.Event().wait()
