"""Serves read-only pages to scrapers and probes: one GET or HEAD on each connection.

The server of ``prometheus_client`` is unsuitable. It starts a thread for each connection,
without a limit or a timeout, and would go on answering while the acceptor's event loop hangs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, NoReturn, TypeAlias

import trio

from paxoskv.net.http import HttpError, HttpServer, Limits, Request, Response

logger: Final = logging.getLogger("paxoskv.monitoring._http")

MAX_HTTP_CONNECTIONS: Final = 32
"""The most connections. To admit another, the slowest is closed, so no probe is locked out."""

HTTP_TIMEOUT: Final = 10.0
"""How long a client may take to send its request, and to read the response, in seconds."""

_ACCEPT_INTERVAL: Final = 0.002  # seconds; so a flood of requests leaves the acceptor its CPU time

Pages: TypeAlias = Mapping[str, Callable[[], Response]]
"""For each path, the function that makes its response."""


async def serve_pages(listeners: Sequence[trio.SocketListener], pages: Pages) -> NoReturn:
    """Serve until cancelled. Pages change no state, so an error in one does not stop the server."""

    async def respond(request: Request) -> Response:
        if request.path not in pages:
            raise HttpError(HTTPStatus.NOT_FOUND, f"try {', '.join(pages)}\n")
        if request.method not in {"GET", "HEAD"}:
            allow = "Allow", "GET, HEAD"
            raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, "use GET or HEAD\n", allow)
        return pages[request.path]()

    limits = Limits(MAX_HTTP_CONNECTIONS, timeout=HTTP_TIMEOUT, accept_interval=_ACCEPT_INTERVAL)
    await HttpServer(respond, limits, logger).serve(listeners)
    raise AssertionError("there is no listener")
