"""One read for many requests, without giving up linearizability."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

_T = TypeVar("_T")


class SharedRead(Generic[_T]):
    """Runs one read at a time, which **serves only the callers that came before it began**.

    A read that is already running may have missed a write which the caller has seen complete. So
    the caller waits for the next one, which one of the waiting callers performs for all of them.
    """

    def __init__(self) -> None:
        self._begun = 0  # reads are numbered from 1
        self._ended = 0  # the last one that was not cancelled
        self._running: trio.Event | None = None
        self._outcome: _T | Exception

    async def run(self, read: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result or raise the error of a read that began after this call did."""
        too_early = self._begun
        while self._ended <= too_early:
            if self._running is not None:
                await self._running.wait()
                continue
            self._begun += 1
            self._running = trio.Event()
            try:
                self._outcome = await read()
            except Exception as error:  # noqa: BLE001 - raised below, in each caller
                self._outcome = error
            finally:
                self._running.set()
                self._running = None
            self._ended = self._begun
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome
