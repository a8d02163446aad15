"""Accepts connections, limits their number, and stops cleanly."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Final, NoReturn

import trio

from paxoskv._base.throttled_log import ThrottledLog
from paxoskv.errors import ProtocolError
from paxoskv.net.accepting import accept_forever

from ._connection import HttpConnection, Limits
from ._messages import Handler, HttpError, Request, Response

_LOST: Final = trio.BrokenResourceError, trio.ClosedResourceError, OSError, ProtocolError
"""The errors of a broken connection. ``ProtocolError`` is a failed TLS handshake."""


class HttpServer:
    """Serves the requests of each connection one after another.

    Args:
        handler: answers a request.
        limits: the limits on connections, bodies and waiting.
        logger: takes the errors, and warnings about connections that cannot be served.
        tls: the context for HTTPS; None: plain HTTP.
    """

    def __init__(
        self,
        handler: Handler,
        limits: Limits,
        logger: logging.Logger,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._handler = handler
        self._limits = limits
        self._logger = logger
        self._warnings = ThrottledLog(logger, logging.WARNING)
        self._bugs = ThrottledLog(logger, logging.ERROR)
        self._tls = tls
        self._accepting = trio.CancelScope()
        self._open: set[HttpConnection] = set()
        # The connections that wait for their clients. The first has waited longest.
        self._waiting: dict[HttpConnection, None] = {}

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._open)

    async def serve(self, listeners: Sequence[trio.SocketListener]) -> None:
        """Serve until cancelled or stopped. Only a stop closes the listeners."""
        async with trio.open_nursery() as connections:
            with self._accepting:
                async with trio.open_nursery() as accepting:
                    for listener in listeners:
                        accepting.start_soon(self._accept, listener, connections)
            if self._accepting.cancel_called:
                for listener in listeners:  # now, so that a load balancer moves on at once
                    listener.socket.close()

    def stop(self) -> None:
        """Take no further request. :meth:`serve` returns when those in progress are answered."""
        self._accepting.cancel()
        for each in self._open:
            each.stop()

    async def _accept(self, listener: trio.SocketListener, nursery: trio.Nursery) -> NoReturn:
        await accept_forever(
            listener,
            lambda tcp: nursery.start_soon(self._serve_connection, tcp),
            lambda: self._limits.connections - len(self._open),
            lambda problem: self._warnings.log(f"HTTP: {problem}"),
            self._limits.accept_interval,
        )

    async def _serve_connection(self, tcp: trio.SocketStream) -> None:
        with tcp.socket, suppress(*_LOST):  # closes the socket, unless a connection has taken it
            if self._accepting.cancel_called or not self._make_room():
                return
            connection = HttpConnection(tcp, self._limits, self._waiting)
            self._open.add(connection)
            try:
                await connection.serve(self._respond, self._tls)
            except _LOST:
                pass
            except Exception as error:  # noqa: BLE001 - a bug here must not stop an acceptor
                self._bugs.log("closed an HTTP connection after an unexpected error", error)
            finally:
                self._open.discard(connection)

    def _make_room(self) -> bool:
        """Close a waiting connection if all are in use. Return whether a new one fits."""
        most = self._limits.connections
        if len(self._open) >= most:
            closed = "the one that has waited longest" if self._waiting else "a new one"
            self._warnings.log(f"all {most} HTTP connections are in use, so {closed} is closed")
        while len(self._open) >= most and self._waiting:
            slowest = next(iter(self._waiting))
            del self._waiting[slowest]
            self._open.discard(slowest)
            slowest.scope.cancel()
        return len(self._open) < most

    async def _respond(self, request: Request) -> Response:
        try:
            return await self._handler(request)
        except HttpError as error:
            return error.response
        except Exception:
            self._logger.exception("cannot answer %r, after an unexpected error", request.path)
            return Response(HTTPStatus.INTERNAL_SERVER_ERROR, b"see the server's log\n")
