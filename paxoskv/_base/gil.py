"""Lets only one thread at a time encode or decode a large value, so that leases are renewed.

The client's thread gives up the GIL at every system call, and then competes for it with all busy
threads. Beside 64 threads that encode large dicts, one renewal takes many seconds. Those threads
cannot run in parallel anyway, so they lose nothing if all but one sleep.

Nothing relies on this for mutual exclusion.
"""

from __future__ import annotations

from threading import RLock
from typing import Final, Self

import trio

from paxoskv._system import register_at_fork

MAX_TURN_SECONDS: Final = 5.0
"""After this long, other threads stop waiting for the thread that has the turn. That thread may be
blocked in a method of the user's subclass of dict, or Ctrl-C may have kept it from releasing."""


class _Queue:
    def __init__(self) -> None:
        self._turns = 0
        self.reset()

    def reset(self) -> None:
        self._lock = RLock()  # a signal handler may write a value too

    def acquire(self) -> RLock:
        while True:
            lock, turns = self._lock, self._turns
            if lock.acquire(timeout=MAX_TURN_SECONDS):
                self._turns += 1
                return lock
            if turns == self._turns and lock is self._lock:
                self.reset()


_queue: Final = _Queue()
register_at_fork(after_in_child=_queue.reset)


class ThreadTurn:
    """A block in which a thread may find that its work is long. Its end passes the turn on."""

    _lock: RLock | None = None

    def take(self) -> None:
        """Wait for the turn, once per block. Trio's thread renews leases, so it never waits."""
        if not trio.lowlevel.in_trio_run():
            self._lock = _queue.acquire()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._lock is not None:
            self._lock.release()
