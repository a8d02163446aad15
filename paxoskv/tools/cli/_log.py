"""The output of a server, which must never block its event loop.

A pipe, a terminal or a log driver may stall, and one driver often serves all members. So a server
replaces ``sys.stdout`` and ``sys.stderr`` with streams that only queue their text, and one thread
writes it, in order. That covers log records, ``click.echo`` and Python's own reports alike.

While the reader stalls, the newest 2,048 lines are kept. An exit waits less than a second for it.
"""

from __future__ import annotations

import io
import json
import logging
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from queue import Empty, SimpleQueue
from typing import Final, TextIO

MAX_QUEUED_LINES: Final = 2048
"""How many lines may wait for the reader. Beyond that the oldest is dropped, because the newest may
tell why the server exits."""

LINE_WAIT: Final = 0.01
"""The most seconds that a server waits for a line to be written. So a line normally precedes the
other effects of its event. A stalled reader causes this wait only once."""

MAX_WAIT_SHARE: Final = 0.01
"""The share of its time that a server spends in such waits at most, if its reader is just slow."""

EXIT_WAIT: Final = 0.8
"""The most seconds that an exit waits for the last lines."""

_TEXT_FORMAT: Final = "%(asctime)s %(levelname)s %(message)s"
_LOGGER: Final = "paxoskv.cli"  # what JSON names as the logger of lines that have none


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields = {"time": when, "level": record.levelname, "logger": record.name}
        return json.dumps({**fields, "message": super().format(record)}, separators=(",", ":"))


def _record(text: str, level: int) -> logging.LogRecord:
    return logging.LogRecord(_LOGGER, level, "", 0, text, None, None)


class _Writer:
    """A bounded queue, and the thread that writes it.

    They share no lock, and the thread bypasses Python's buffers. So a thread that is stuck in a
    write holds nothing that the server or the end of the interpreter could wait for.

    Args:
        formatter: formats the report of dropped lines.
        log: the file descriptor for that report.
    """

    def __init__(self, formatter: logging.Formatter, log: int) -> None:
        self._formatter, self._log = formatter, log
        self._start()

    def _start(self) -> None:
        self._process = os.getpid()
        self._queue: SimpleQueue[tuple[int, bytes, threading.Lock]] = SimpleQueue()
        self._dropped = 0
        self._torn: set[int] = set()  # the descriptors whose last line was written only in part
        self._is_stalled = False
        self._next_wait = 0.0  # no line is waited for before this time
        threading.Thread(target=self._run, name="paxoskv output", daemon=True).start()

    def put(self, descriptor: int, line: bytes) -> None:
        """Queue a line, and wait for it briefly, unless the reader is known to be slow."""
        if self._process != os.getpid():  # a forked child has no thread
            self._start()
        if self._queue.qsize() >= MAX_QUEUED_LINES:
            with suppress(Empty):
                self._queue.get_nowait()
                self._dropped += 1
        began = time.monotonic()
        may_wait, self._is_stalled = began >= self._next_wait and not self._is_stalled, True
        self._queue_and_wait(descriptor, line, LINE_WAIT if may_wait else 0)
        if may_wait:
            self._next_wait = began + min(time.monotonic() - began, LINE_WAIT) / MAX_WAIT_SHARE

    def drain(self) -> None:
        """Wait up to ``EXIT_WAIT`` until all lines are written."""
        self._queue_and_wait(self._log, b"", EXIT_WAIT)

    def _queue_and_wait(self, descriptor: int, line: bytes, timeout: float) -> None:
        written = threading.Lock()
        written.acquire()
        self._queue.put((descriptor, line, written))
        written.acquire(timeout=timeout)

    def _run(self) -> None:
        failed = reported = 0  # only this thread counts these
        while True:
            descriptor, line, written = self._queue.get()
            if count := self._dropped + failed - reported:
                text = f"its output was not read or could not be written; lines dropped: {count}"
                report = self._formatter.format(_record(text, logging.WARNING))
                reported += count if self._write_line(self._log, f"{report}\n".encode()) else 0
            failed += not self._write_line(descriptor, line)
            self._is_stalled = False
            written.release()

    def _write_line(self, descriptor: int, line: bytes) -> bool:
        """End the torn lines, which may be in the same file. Return whether this one is written."""
        self._torn = {each for each in self._torn if _write(each, b"\n")}
        rest = line if descriptor in self._torn else _write(descriptor, line)
        if rest and rest != line:
            self._torn.add(descriptor)
        return not rest


def _write(descriptor: int, data: bytes) -> bytes:
    """Write everything, however long that takes. After an error, return what is left."""
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # another process has made the shared pipe non-blocking
            select.select([], [descriptor], [])
        except OSError:
            break
    return data


class _Stream(io.TextIOBase):
    """Passes its text on in whole lines. With ``until_flush``, only when it is flushed."""

    def __init__(self, send: Callable[[str], object], *, until_flush: bool = False) -> None:
        self._send, self._until_flush = send, until_flush
        self._text = ""

    def write(self, text: str) -> int:
        self._text += text
        if text.endswith("\n") and not self._until_flush:
            self.flush()
        return len(text)

    def flush(self) -> None:
        text, self._text = self._text, ""
        if text:
            self._send(text)


class _Handler(logging.StreamHandler[TextIO | _Stream]):
    def handle(self, record: logging.LogRecord) -> bool:
        is_handled = super().handle(record)
        sys.stderr.flush()  # `logging` prints its own errors there, and never flushes
        return is_handled


class ServerLog(_Stream):
    """The standard error of a server. Creating it takes over the output for good.

    Args:
        level: the lowest level of the lines to print.
        as_json: whether each line is a JSON object.
    """

    def __init__(self, level: int, *, as_json: bool = False) -> None:
        # Python prints an error that nobody can catch in many pieces, and then flushes.
        super().__init__(self._print_unlabeled, until_flush=as_json)
        self._level, self._as_json = level, as_json
        self._formatter = _JsonFormatter() if as_json else logging.Formatter(_TEXT_FORMAT)
        self._writer: _Writer | None = None
        self._lines = self._queued(sys.stderr)
        sys.stdout, sys.stderr = self._queued(sys.stdout), self
        handler = _Handler(self._lines)
        handler.setFormatter(self._formatter)
        logging.basicConfig(handlers=[handler], level=level)
        if as_json:
            logging.captureWarnings(capture=True)
            sys.unraisablehook = self._print_unraisable

    def _print_unraisable(self, error: sys.UnraisableHookArgs) -> None:
        sys.__unraisablehook__(error)
        self.flush()  # Python 3.15 does not

    def _queued(self, stream: TextIO) -> TextIO | _Stream:
        try:
            descriptor = stream.fileno()
        except OSError:  # it is in memory, and cannot stall
            return stream
        writer = self._writer = self._writer or _Writer(self._formatter, descriptor)
        return _Stream(
            lambda text: writer.put(descriptor, text.encode(stream.encoding, "backslashreplace"))
        )

    def print(self, text: str, level: int | None) -> None:
        """Print a message that is no log record. An error, or one without a level, always shows."""
        if level is None or level >= min(self._level, logging.ERROR):
            record = _record(text, level or logging.INFO)
            self._lines.write(f"{self._formatter.format(record) if self._as_json else text}\n")
            self._lines.flush()

    def _print_unlabeled(self, text: str) -> None:
        self.print(text.removesuffix("\n"), logging.ERROR)

    def drain(self) -> None:
        """Wait up to ``EXIT_WAIT`` for the queued lines, before an exit or a child's output."""
        self.flush()
        if self._writer:
            self._writer.drain()
