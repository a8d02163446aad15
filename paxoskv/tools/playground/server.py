"""Serves the page, and replays its moves. The server keeps nothing between two requests."""

from __future__ import annotations

import json
import logging
from http import HTTPStatus
from importlib.resources import files
from typing import Final

from paxoskv.net.http import HttpError, HttpServer, Limits, Request, Response, is_loopback_name

from .view import MAX_MOVES, SituationError, view

logger: Final = logging.getLogger("paxoskv.playground.server")

_LIMITS: Final = Limits(connections=64, body_bytes=32 * MAX_MOVES, idle_timeout=60.0)

_FILES: Final = {
    "/": ("index.html", "text/html"),
    "/style.css": ("style.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/diagram.js": ("diagram.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}

# Nothing inline, nothing from another host, and no script can turn text into markup.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'"
)


def playground_server() -> HttpServer:
    """Return the server. It must be given listeners on loopback only."""
    return HttpServer(_handle, _LIMITS, logger)


async def _handle(request: Request) -> Response:
    if not is_loopback_name(request.host):
        raise HttpError(HTTPStatus.FORBIDDEN, "Open the playground at 127.0.0.1 or localhost.\n")
    if request.path == "/replay":
        _require_method(request, "POST")
        body, content_type = await _replay(request), "application/json"
    elif request.path in _FILES:
        _require_method(request, "GET", "HEAD")
        name, content_type = _FILES[request.path]
        body = files(__package__).joinpath("static", name).read_bytes()
    else:
        raise HttpError(HTTPStatus.NOT_FOUND, "There is no such page; the playground is at /.\n")
    headers = [("Content-Security-Policy", _POLICY)]
    return Response(HTTPStatus.OK, body, f"{content_type}; charset=utf-8", headers)


def _require_method(request: Request, *methods: str) -> None:
    if request.method not in methods:
        allowed = ", ".join(methods)
        raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, f"Use {allowed}.\n", ("Allow", allowed))


async def _replay(request: Request) -> bytes:
    """Return the view of the situation in the body, which is the fragment of the page's URL."""
    if (request.length or 0) > _LIMITS.body_bytes:
        message = f"This address is too long: the playground replays up to {MAX_MOVES} moves."
        raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)
    try:
        return json.dumps(view((await request.body()).decode(errors="replace"))).encode()
    except SituationError as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, str(error)) from None
