"""The sending half of one connection: writes that never block, and never tear a frame."""

from __future__ import annotations

from collections import deque

import trio

from ..wire.stream import Stream


class WriteBuffer:
    """Writes to a stream without waiting. :meth:`run` sends what the socket did not take at once.

    Attributes:
        backlog: the data that the socket has not taken yet.
    """

    __slots__ = ("_error", "_idle", "_stream", "backlog")

    def __init__(self, stream: Stream) -> None:
        self.backlog: deque[memoryview] = deque()
        self._stream = stream
        self._idle = trio.lowlevel.ParkingLot()  # `run`, while there is no backlog
        self._error: Exception | None = None

    def send(self, data: bytes) -> None:
        """Send as much as the socket takes now, and queue the rest.

        This runs in the task of any caller, so errors are left for :meth:`run` to raise.
        """
        try:
            sent = 0 if self.backlog else self._stream.send_now(data)
        except Exception as error:  # noqa: BLE001 - raised by `run`
            sent, self._error = 0, error
        if sent < len(data):
            self.backlog.append(memoryview(data)[sent:])
            self._idle.unpark()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Send the backlog. Cancellation may tear a frame, so the connection must end with it."""
        while True:
            while not self.backlog:
                await self._idle.park()
            if self._error is not None:
                raise self._error
            await self._stream.send_all(self.backlog[0])  # still queued, so `send` cannot overtake
            self.backlog.popleft()
