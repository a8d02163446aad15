"""Just enough HTTP for scrapers and probes: one GET or HEAD on each connection.

The server of ``prometheus_client`` cannot serve here. It starts a thread for each connection,
without a limit or a timeout, and would go on answering while the acceptor's event loop hangs.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple, NoReturn, TypeAlias

import trio

from ..limits import KIB

logger: Final = logging.getLogger(__name__)

MAX_HTTP_CONNECTIONS: Final = 32
"""For one more, the oldest is closed. So clients that are slow cannot lock out a probe."""

MAX_REQUEST_BYTES: Final = 16 * KIB
"""The longest request line with its headers."""

HTTP_TIMEOUT: Final = 10.0
"""How long a client may take to send its request and read the response, in seconds."""

_ACCEPT_INTERVAL: Final = 0.002  # seconds; so a flood of requests leaves the acceptor its CPU time
_ACCEPT_BACKOFF: Final = 0.1  # seconds, after an error such as a shortage of file descriptors

_REQUEST_LINE: Final = re.compile(rb"([A-Z]+) (/[^ ?]*)\S* HTTP/1\.[01]\r?\n")
_END_OF_HEADERS: Final = re.compile(rb"\n\r?\n")


class Response(NamedTuple):
    """The response to a request."""

    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain; charset=utf-8"

    def head(self) -> bytes:
        """Return the status line and the headers."""
        allow = "Allow: GET, HEAD\r\n" if self.status is HTTPStatus.METHOD_NOT_ALLOWED else ""
        return (
            f"HTTP/1.1 {self.status.value} {self.status.phrase}\r\n"
            f"Content-Type: {self.content_type}\r\n"
            f"Content-Length: {len(self.body)}\r\n"
            f"{allow}Cache-Control: no-store\r\n"
            "Connection: close\r\n\r\n"
        ).encode()


Pages: TypeAlias = Mapping[str, Callable[[], Response]]
"""What makes the response for each path."""


async def serve_pages(listeners: Sequence[trio.SocketListener], pages: Pages) -> NoReturn:
    """Serve until cancelled. Whatever goes wrong with a connection ends that connection only."""
    connections: dict[trio.CancelScope, None] = {}  # the oldest first

    async def accept(listener: trio.SocketListener) -> NoReturn:
        while True:
            try:
                nursery.start_soon(handle, await listener.accept())
            except OSError as error:
                logger.debug("cannot accept a connection for monitoring: %s", error)
                await trio.sleep(_ACCEPT_BACKOFF)
            await trio.sleep(_ACCEPT_INTERVAL)

    async def handle(stream: trio.SocketStream) -> None:
        if len(connections) >= MAX_HTTP_CONNECTIONS:
            oldest = next(iter(connections))
            del connections[oldest]
            oldest.cancel()
        with stream.socket, trio.move_on_after(HTTP_TIMEOUT) as scope:
            connections[scope] = None
            try:
                await stream.send_all(_respond(await _receive_request(stream), pages))
            except trio.BrokenResourceError:
                logger.debug("a connection for monitoring broke")
            finally:
                connections.pop(scope, None)

    async with trio.open_nursery() as nursery:
        for listener in listeners:
            nursery.start_soon(accept, listener)
    raise AssertionError("there is no listener")


async def _receive_request(stream: trio.SocketStream) -> bytes:
    """Return the request line with its headers; b"" if they are cut off, too long, or not HTTP."""
    request = b""
    while not _END_OF_HEADERS.search(request):
        room = MAX_REQUEST_BYTES - len(request)
        data = await stream.receive_some(room) if room else b""
        request += data
        if not data or not request[:1].isalpha():  # a TLS client would wait for an answer
            return b""
    return request


def _respond(request: bytes, pages: Pages) -> bytes:
    """Return all that is sent in response to a request."""
    line = _REQUEST_LINE.match(request)
    method, path = (each.decode("latin-1") for each in line.groups()) if line else ("", "")
    if not line:
        response = Response(HTTPStatus.BAD_REQUEST, b"this port speaks plain HTTP/1\n")
    elif path not in pages:
        response = Response(HTTPStatus.NOT_FOUND, f"try {', '.join(pages)}\n".encode())
    elif method not in {"GET", "HEAD"}:
        response = Response(HTTPStatus.METHOD_NOT_ALLOWED, b"use GET or HEAD\n")
    else:
        try:
            response = pages[path]()
        except Exception:  # pages only read, so the acceptor's state is not in doubt
            logger.exception("cannot answer %s, after an unexpected error", path)
            response = Response(HTTPStatus.INTERNAL_SERVER_ERROR, b"see the acceptor's log\n")
    return response.head() + (b"" if method == "HEAD" else response.body)
