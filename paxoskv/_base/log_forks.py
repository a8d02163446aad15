"""Keep a forked child from inheriting a lock that a log thread holds.

``logging`` renews its own locks in the child, but not the lock of a buffered stream, nor those that
a handler's own code takes. The child would wait for such a lock for ever, at its first log line.

So a fork waits for the records that are being handled, and log threads begin no others meanwhile.
That wait has a limit, because a handler may be stuck, or may itself wait for the forking thread.
If a handler is still running at the fork, the child renews the locks of the log streams.

Each side first announces itself, and then looks for the other, so one of them always notices.
Announcements expire. A lock would not, and Ctrl-C in a fork hook could leave it locked.
"""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import get_ident
from time import monotonic, sleep
from typing import Final

from paxoskv._system import register_at_fork

STUCK_HANDLER_TIMEOUT: Final = 2.0
"""Seconds that handlers may spend on one record, before forks no longer wait for it."""

MAX_LOG_PAUSE: Final = 5.0
"""The most seconds that log threads wait for one fork."""

_POLL_INTERVAL: Final = 0.001

# By thread id, the time until which the other side waits for that thread.
_handling: Final[dict[int, float]] = {}
_forking: Final[dict[int, float]] = {}


@contextmanager
def between_forks() -> Iterator[None]:
    """Wait until no thread is forking, and then let forks wait for the end of the block."""
    thread = get_ident()
    while True:
        _handling[thread] = monotonic() + STUCK_HANDLER_TIMEOUT
        if not _has_others(_forking):
            break
        del _handling[thread]
        _wait_for(_forking)
    try:
        yield
    finally:
        _handling.pop(thread, None)


def pause_logging() -> None:
    """Pause the other log threads between two records, until this thread has forked. Idempotent."""
    _forking[get_ident()] = monotonic() + MAX_LOG_PAUSE
    _wait_for(_handling)


def _has_others(deadlines: dict[int, float]) -> bool:
    now, caller = monotonic(), get_ident()
    return any(thread != caller and now < until for thread, until in deadlines.copy().items())


def _wait_for(deadlines: dict[int, float]) -> None:
    while _has_others(deadlines):
        sleep(_POLL_INTERVAL)


def _in_parent() -> None:
    _forking.pop(get_ident(), None)


def _in_child() -> None:
    interrupted = _handling.keys() - {get_ident()}
    _handling.clear()
    _forking.clear()
    if interrupted:
        # No public list has the handlers behind others, such as the target of a `MemoryHandler`.
        handlers = [reference() for reference in getattr(logging, "_handlerList", ())]
        for stream in sys.stdout, sys.stderr, *(getattr(each, "stream", None) for each in handlers):
            _renew_buffer(stream)


def _renew_buffer(stream: object) -> None:
    """Give a stream a new lock and an empty buffer. The parent writes what was in the old one."""
    with suppress(OSError, ValueError):  # closed or detached
        buffer = getattr(stream, "buffer", stream)
        if isinstance(buffer, io.BufferedWriter) and not buffer.closed:
            io.BufferedWriter.__init__(buffer, buffer.raw)


register_at_fork(before=pause_logging, after_in_parent=_in_parent, after_in_child=_in_child)
