"""What the option ``--metrics`` adds to an acceptor: ``/metrics``, ``/livez`` and ``/readyz``.

Only that option imports this module, and with it ``prometheus_client``. No page shows a key, a
value, or the text of an error, which might quote one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import NoReturn

import trio

from paxoskv.member.server.server import Server
from paxoskv.net.http import Response
from paxoskv.net.tls import Certificates

from ._health import Health
from ._http import serve_pages as serve_pages
from ._metrics import BlankMetrics, Metrics
from .exposition import Exposition


async def monitor(
    listeners: Sequence[trio.SocketListener],
    server: Server,
    health: Health,
    certificates: Certificates | None,
) -> NoReturn:
    """Serve the endpoints of an acceptor until cancelled. The caller closes the listeners."""
    await _serve(listeners, Exposition(Metrics(server, health, certificates)), health.explain)


async def monitor_blank(
    listeners: Sequence[trio.SocketListener],
    certificates: Certificates | None,
    waits_for: Callable[[], str],
) -> NoReturn:
    """Like :func:`monitor`, for a member on an empty volume: it is live, and never ready."""
    await _serve(listeners, Exposition(BlankMetrics(certificates)), waits_for)


async def _serve(
    listeners: Sequence[trio.SocketListener], metrics: Exposition, problem: Callable[[], str | None]
) -> NoReturn:
    def readyz() -> Response:
        if reason := problem():
            return Response(HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {reason}\n".encode())
        return Response(HTTPStatus.OK, b"ready\n")

    await serve_pages(listeners, {"/metrics": metrics.page, "/livez": _livez, "/readyz": readyz})


def _livez() -> Response:
    """Succeed. This runs in the event loop that serves clients, so it hangs if that loop does."""
    return Response(HTTPStatus.OK, b"alive\n")
