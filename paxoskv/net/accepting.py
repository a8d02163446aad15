"""The accept loop of every server.

``trio.serve_listeners`` accepts one connection in each pass of the event loop, and passes are long
on a busy server. If hundreds of clients connect at once, each has then given up and queued again
before its turn comes, so the server never recovers. This loop accepts connections in batches.
"""

from __future__ import annotations

import errno
import math
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

import trio

from paxoskv.limits import CONNECT_TIMEOUT

MAX_BATCH: Final = 64
"""The most connections in a batch."""

MAX_TLS_BATCH: Final = 12
"""The same for a member with TLS. A handshake takes up to 10 ms, and a response takes several
passes. With larger batches, connected clients would time out and join the queue again."""

MIN_BATCH: Final = 8
"""The batch of a server without room. A large one would take the file descriptors that the store
needs, and evict connections before their handshakes are over."""

_BACKOFF: Final = 0.1  # seconds, after an error such as a shortage of file descriptors


async def accept_forever(
    listener: trio.SocketListener,
    start: Callable[[trio.SocketStream], None],
    room: Callable[[], int],
    warn: Callable[[str], None],
    interval: float = 0.0,
) -> NoReturn:
    """Accept connections until cancelled. The listener stays open.

    Args:
        start: starts the task that serves and closes a connection.
        room: returns how many more connections the server wants now.
        warn: logs a problem, at a limited rate.
        interval: the pause for each new connection, in seconds.

    Raises:
        OSError: the socket has stopped listening permanently.
    """
    behind_since = math.inf
    while True:
        try:
            first = await listener.accept()
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise
            warn(f"cannot accept a connection, and will retry: {error}")
            await trio.sleep(_BACKOFF)
            continue
        most = min(max(room(), MIN_BATCH), MAX_BATCH)
        batch = [first, *_accept_queued(listener, most - 1)]
        for each in batch:
            start(each)
        now = trio.current_time()
        is_behind = len(batch) == most and listener.socket.is_readable()
        behind_since = min(behind_since, now) if is_behind else math.inf
        if now - behind_since >= CONNECT_TIMEOUT:
            warn("connections arrive faster than they are accepted, so clients may time out")
        await trio.sleep(interval * len(batch))  # the new tasks start, so that `room` counts them


def _accept_queued(listener: trio.SocketListener, most: int) -> list[trio.SocketStream]:
    """Accept connections that are already in the queue, which trio cannot do without yielding."""
    accepted: list[trio.SocketStream] = []
    with suppress(OSError):  # usually, none is left
        borrowed = socket.socket(fileno=listener.socket.fileno())
        try:
            borrowed.setblocking(False)
            while len(accepted) < most:
                connected, _ = borrowed.accept()
                accepted.append(trio.SocketStream(trio.socket.from_stdlib_socket(connected)))
        finally:
            borrowed.detach()
    return accepted
