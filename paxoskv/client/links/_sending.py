"""The sending half of one connection: writes that never block, and their flow control."""

from __future__ import annotations

import math
from collections import deque

import trio

from paxoskv.limits import MAX_UNANSWERED_BYTES, MAX_UNANSWERED_FRAMES
from paxoskv.wire.stream import Stream

from .pending import Pending


class WriteBuffer:
    """Writes to a stream without waiting. :meth:`run` sends what the socket did not take at once.

    Attributes:
        backlog: the data that the socket has not taken yet.
    """

    __slots__ = ("_error", "_idle", "_stream", "backlog")

    def __init__(self, stream: Stream) -> None:
        self.backlog: deque[memoryview] = deque()
        self._stream = stream
        self._idle = trio.lowlevel.ParkingLot()  # where `run` waits while there is no backlog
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


class InFlight:
    """Sends frames on one connection, and tracks them until they are answered.

    Long polls do not count as congestion, because their responses may take any time.

    Args:
        output: writes to the connection.
        protocol: the connection's version of the protocol.

    Attributes:
        frames: the unanswered frames by number, the oldest first.
        size: the bytes of the unanswered frames that are not long polls.
        congested: whether so much is unanswered that the callers' frames must be queued (R12).
        paced: how many paced frames were sent; see :mod:`.subscriptions`.
    """

    __slots__ = ("_count", "_output", "_protocol", "congested", "frames", "paced", "size")

    def __init__(self, output: WriteBuffer, protocol: int) -> None:
        self.frames: dict[int, Pending] = {}
        self.size = 0
        self.congested = False
        self.paced = 0
        self._count = 0  # how many unanswered frames are not long polls
        self._output = output
        self._protocol = protocol

    def send(self, pending: Pending) -> None:
        """Send a frame, even if the connection is congested."""
        frame = pending.frame
        pending.resent = pending.sent > -math.inf
        pending.replies.clear()  # part of the response may have come on the previous connection
        pending.sent = trio.current_time()
        pending.position = self.paced
        self.frames[frame.number] = pending
        if not pending.waits:
            self._add(1, len(frame.data))
        self._output.send(frame.data_for(self._protocol))

    def send_paced(self, pending: Pending) -> None:
        """Send a frame, and count it in :attr:`paced`."""
        self.paced += 1
        self.send(pending)

    def remove(self, pending: Pending) -> None:
        """Stop tracking a frame that was answered."""
        del self.frames[pending.frame.number]
        if not pending.waits:
            self._add(-1, -len(pending.frame.data))

    def _add(self, count: int, size: int) -> None:
        self._count += count
        self.size += size
        self.congested = self._count >= MAX_UNANSWERED_FRAMES or self.size >= MAX_UNANSWERED_BYTES

    def oldest(self) -> Pending | None:
        """Return the oldest unanswered frame that is not a long poll, if there is any."""
        return next((each for each in self.frames.values() if not each.waits), None)
