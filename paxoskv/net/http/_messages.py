"""Requests and responses, as a handler sees them."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final, NamedTuple, Protocol, TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

_ABSOLUTE_FORM: Final = re.compile(r"https?://([^/?]*)", re.IGNORECASE)


class Response(NamedTuple):
    """A response. The server adds its length and date, and omits the body for HEAD."""

    status: HTTPStatus
    body: bytes = b""
    content_type: str = "text/plain; charset=utf-8"
    headers: Sequence[tuple[str, str]] = ()


class HttpError(Exception):
    """Ends a request with a status and a message in plain text."""

    def __init__(self, status: HTTPStatus, message: str, *headers: tuple[str, str]) -> None:
        super().__init__(message)
        self.response = Response(status, message.encode(errors="replace"), headers=headers)


class Head(NamedTuple):
    """A request line with its headers, as h11 has validated them.

    Attributes:
        method, headers, length: as in :class:`Request`.
        target: the URL.
    """

    method: str
    target: bytes
    headers: Mapping[str, str]
    length: int | None


class _RequestSource(Protocol):
    """What a request needs from its connection."""

    peer: str

    async def receive_body(self, announced: int) -> bytes: ...

    async def wait_closed(self) -> None: ...


class Request:
    """A request whose head has arrived.

    Attributes:
        method: such as ``GET``.
        path: decoded once and never normalized.
        query: the first value of each parameter; "" for one without a value, such as ``?raw``.
        headers: the last value of each header, by its name in lower case.
        host: the host and port that the client has asked for; empty if it has named none.
        peer: the client's IP address.
        length: of the body; None: it is chunked.
        until_sent: takes the handler's cleanup, which runs once the response is sent or abandoned.
    """

    def __init__(self, head: Head, connection: _RequestSource, until_sent: ExitStack) -> None:
        self._connection = connection
        self.until_sent = until_sent
        self.peer = connection.peer
        self.method, raw_target, self.headers, self.length = head
        try:
            target = raw_target.decode()
            absolute = _ABSOLUTE_FORM.match(target)
            path, _, query = target[absolute.end() if absolute else 0 :].partition("?")
            self.path = unquote(path, errors="strict") or "/"
            self.query = dict(reversed(parse_qsl(query, keep_blank_values=True, errors="strict")))
        except ValueError:
            raise HttpError(HTTPStatus.BAD_REQUEST, "the URL is not UTF-8\n") from None
        self.host = absolute[1] if absolute else self.headers["host"]

    async def body(self) -> bytes:
        """Read the body; call this at most once. Until then, the body costs no memory.

        Raises:
            HttpError: it is too large, malformed, cut off or late.
        """
        return await self._connection.receive_body(self.length or 0)

    async def wait_closed(self) -> None:
        """Return when the client has closed the connection. Do not read the body meanwhile.

        A client that has closed only its sending side looks the same, and still gets the response.
        """
        await self._connection.wait_closed()


Handler: TypeAlias = Callable[[Request], Awaitable[Response]]
"""Answers a request. It may raise :class:`HttpError`; any other error is logged, and gives 500."""


@lru_cache(maxsize=16)
def is_loopback_name(host: str) -> bool:
    """Return whether :attr:`Request.host` can only mean this machine, whatever the DNS says.

    A server that trusts all local clients must check this. Otherwise any web page can reach it
    through the user's browser, by a name that resolves to 127.0.0.1 (DNS rebinding).
    """
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return "@" not in host and (name == "localhost" or ip_address(name).is_loopback)
    except ValueError:
        return False
