"""One client's connection: its TLS, its requests and responses, and their timeouts."""

from __future__ import annotations

import math
import re
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from time import time
from typing import Final, NamedTuple

import h11
import trio

from ..stream import Stream
from ..tls import begins_tls, serve_tls
from ._messages import Handler, Head, HttpError, Request, Response

MAX_HEAD_BYTES: Final = 16 * 1024
"""The longest request line with its headers."""

_LINGER: Final = 1.0  # seconds; closing with unread input would reset, and destroy the response
_SEND_BYTES: Final = 64 * 1024  # at a time, so that a body for many clients is not copied for each
_KEPT_BYTES: Final = 1024  # the longest headers that an idle connection keeps

_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_USUAL_REQUEST_LINE: Final = re.compile(rb"([A-Z]+) (/[!-~]*) HTTP/1\.1\r\n")


class Limits(NamedTuple):
    """What a server grants its clients.

    Attributes:
        connections: for one more, the connection that has waited longest for its client is closed,
            so slow clients cannot lock out the others. If none waits, the new one is closed.
        body_bytes: the longest body of a request.
        timeout: the seconds that a client has to send a head or a body, or to read a part of a
            response.
        idle_timeout: the seconds between two requests; 0: each connection carries only one.
        accept_interval: the pause after each new connection, in seconds.
    """

    connections: int
    body_bytes: int = 0
    timeout: float = 10.0
    idle_timeout: float = 0.0
    accept_interval: float = 0.0


class _Parsed(NamedTuple):
    """A head, and what a request must repeat to have the same one."""

    method: bytes
    fields: bytes
    length: int
    head: Head


class Connection:
    """One client's connection. Each request is parsed by an h11 state machine of its own.

    That takes a fifth of the time of a request, and clients often repeat their headers. So if a
    request arrives whole, with the very method and headers of the one before, it is not parsed: it
    has that one's head with another URL, and the state machine remains finished.

    Args:
        tcp: the accepted stream, which this takes over.
        limits: what the client is granted.
        waiting: the server's connections that wait for their clients; this one enters itself.

    Attributes:
        peer: the client's IP address.
        scope: cancelling it ends the connection.
    """

    def __init__(
        self, tcp: trio.SocketStream, limits: Limits, waiting: dict[Connection, None]
    ) -> None:
        self.peer: str = tcp.socket.getpeername()[0]
        self.scope = trio.CancelScope()
        self._stream = self._tcp = Stream.over(tcp)
        self._has_tls = False
        self._limits = limits
        self._waiting = waiting
        self._http = h11.Connection(h11.SERVER)
        self._keep_alive = limits.idle_timeout > 0
        self._is_idle = True
        self._last: _Parsed | None = None

    def stop(self) -> None:
        """Take no further request."""
        self._keep_alive = False
        if self._is_idle:
            self.scope.cancel()

    async def serve(self, respond: Handler, tls: ssl.SSLContext | None) -> None:
        """Answer requests until the connection ends, and close it."""
        with self._tcp, self.scope:
            if tls is not None and not await self._start_tls(tls):
                return
            with self._waiting_for_client(self._limits.timeout):
                data = await self._receive()
            while data and await self._serve_request(respond, data):
                data = await self._next_request()

    async def _start_tls(self, context: ssl.SSLContext) -> bool:
        """Return whether the client speaks TLS. One that does not is told so."""
        with self._waiting_for_client(self._limits.timeout):
            if begins_tls(first := await self._tcp.receive()):
                self._stream, self._has_tls = await serve_tls(context, self._tcp, first), True
                return True
        if first:
            advice = Response(HTTPStatus.BAD_REQUEST, b"this port speaks HTTPS\n")
            await self._send(advice, has_body=True, is_last=True)
            await self._linger()
        return False

    async def _next_request(self) -> bytes:
        """Return the first data of another request; b"" if the client has closed."""
        self._is_idle = True
        # Other connections run first. On a busy server the request is then usually there, which
        # saves the timer and the wait. Still, its place can be taken, or a flood would keep all.
        self._waiting[self] = None
        try:
            await trio.lowlevel.checkpoint()
        finally:
            self._waiting.pop(self, None)
        early, _ = self._http.trailing_data
        if early:
            self._last = None  # only a new state machine forgets these data
        if data := early or self._stream.receive_now():
            return data
        with self._waiting_for_client(self._limits.idle_timeout):
            return await self._receive()

    async def _serve_request(self, respond: Handler, data: bytes) -> bool:
        """Answer the request that begins with some data. Return whether another may follow."""
        self._is_idle, has_body = False, True
        with ExitStack() as until_sent:
            try:
                head = await self._receive_head(data)
                has_body = head.method != "HEAD"
                response = await respond(Request(head, self, until_sent))
            except HttpError as error:
                response = error.response
            is_complete = self._http.their_state is h11.DONE or self._skip_body()
            is_last = not self._keep_alive or self._http.their_state is not h11.DONE
            await self._send(response, has_body=has_body, is_last=is_last)
        if not is_complete:
            await self._linger()
        return self._keep_alive and not is_last

    @contextmanager
    def _waiting_for_client(self, seconds: float) -> Iterator[None]:
        """End the connection if a block takes longer, or if its place is needed meanwhile."""
        self._waiting[self] = None
        self.scope.deadline = trio.current_time() + seconds
        try:
            yield
        finally:
            self.scope.deadline = math.inf
            self._waiting.pop(self, None)

    async def _receive(self) -> bytes:
        if self._has_tls:  # that stream returns at once while it has records, however tiny
            await trio.lowlevel.checkpoint()
        return await self._stream.receive()

    def _not_http(self, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> HttpError:
        why = "this is not HTTP/1\n" if self._has_tls else "this port speaks plain HTTP/1\n"
        return HttpError(status, why)

    async def _complete_head(self, data: bytes) -> tuple[bytes, re.Match[bytes]]:
        """Receive the rest of a head that comes in pieces. Return the data, and the head's end."""
        with self._waiting_for_client(self._limits.timeout):
            while not (end := _END_OF_HEAD.search(data, 0, MAX_HEAD_BYTES)):
                if data and not data[:1].isalpha():  # a TLS client would wait for an answer
                    raise self._not_http()
                if len(data) >= MAX_HEAD_BYTES:
                    too_long = f"the URL and headers are longer than {MAX_HEAD_BYTES} bytes\n"
                    raise HttpError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, too_long)
                if not (more := await self._receive()):
                    raise self._not_http()
                data = (data + more).lstrip(b"\r\n")
        return data, end

    async def _receive_head(self, data: bytes) -> Head:
        data = data.lstrip(b"\r\n")  # RFC 9112, 2.2
        if not (end := _END_OF_HEAD.search(data, 0, MAX_HEAD_BYTES)):
            data, end = await self._complete_head(data)
        if not (line := _USUAL_REQUEST_LINE.match(data)):
            return self._parse(data, end.start())
        method, target = line.groups()
        fields, rest = data[line.end() : end.end()], data[end.end() :]
        if self._last and self._last[:3] == (method, fields, len(rest)):
            return self._last.head._replace(target=target, body=rest)
        head = self._parse(data, end.start())
        length = head.length
        if length is not None and length <= self._limits.body_bytes and len(fields) <= _KEPT_BYTES:
            self._last = _Parsed(method, fields, length, head._replace(target=b""))
        return head

    def _parse(self, data: bytes, head_bytes: int) -> Head:
        """Begin a request in a new state machine."""
        self._http, self._last = h11.Connection(h11.SERVER), None
        if b"\nhost:" not in data[:head_bytes].lower():  # h11 refuses such hand-written probes
            data = data.replace(b"\n", b"\nHost:\r\n", 1)
        self._http.receive_data(data)
        try:
            head = self._http.next_event()
        except h11.RemoteProtocolError as error:  # its text may quote a secret
            raise self._not_http(HTTPStatus(error.error_status_hint)) from None
        assert isinstance(head, h11.Request)
        headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        is_chunked = "transfer-encoding" in headers
        if is_chunked and "content-length" in headers:
            self._keep_alive = False  # a proxy may disagree on where the next request begins
            raise HttpError(HTTPStatus.BAD_REQUEST, "the body has both a length and chunks\n")
        length = None if is_chunked else int(headers.get("content-length", 0))
        return Head(head.method.decode(), head.target, headers, length)

    async def receive_body(self, announced: int) -> bytes:
        """See :meth:`.Request.body`."""
        body, most, http = bytearray(), self._limits.body_bytes, self._http
        deadline = trio.current_time() + self._limits.timeout
        try:
            while http.their_state is h11.SEND_BODY and max(announced, len(body)) <= most:
                if (event := http.next_event()) is h11.NEED_DATA:
                    with self._waiting_for_client(math.inf), trio.fail_at(deadline):
                        if http.they_are_waiting_for_100_continue:
                            go_on = h11.InformationalResponse(status_code=100, headers=[])
                            await self._stream.send_all(http.send(go_on))
                        http.receive_data(await self._receive())
                elif isinstance(event, h11.Data):
                    body += event.data
                    if event.chunk_end:  # one read may bring thousands of tiny chunks
                        await trio.lowlevel.checkpoint()
        except trio.TooSlowError:
            raise HttpError(HTTPStatus.REQUEST_TIMEOUT, "the body came too slowly\n") from None
        except (h11.RemoteProtocolError, trio.BrokenResourceError):
            raise HttpError(HTTPStatus.BAD_REQUEST, "the body is malformed or cut off\n") from None
        if max(announced, len(body)) > most:
            too_large = f"the body is too large: the limit is {most} bytes\n"
            raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, too_large)
        return bytes(body)

    def _skip_body(self) -> bool:
        """Drop what has arrived of a body that nobody has read. Return whether that was all."""
        with suppress(h11.RemoteProtocolError):
            while self._http.their_state is h11.SEND_BODY:
                event = self._http.next_event()
                if event is h11.NEED_DATA or (isinstance(event, h11.Data) and event.chunk_end):
                    break  # skipping thousands of tiny chunks would hold up other clients
        return self._http.their_state in {h11.DONE, h11.MUST_CLOSE}

    async def wait_closed(self) -> None:
        """See :meth:`.Request.wait_closed`."""
        with suppress(trio.BrokenResourceError):
            while len(self._http.trailing_data[0]) < MAX_HEAD_BYTES:
                if not (data := await self._receive()):
                    return
                self._http.receive_data(data)  # its next request, which it has sent early
            await trio.sleep_forever()

    async def _send(self, response: Response, *, has_body: bool, is_last: bool) -> None:
        head, body = _head_of(response, is_last=is_last), response.body if has_body else b""
        for start in range(0, len(body) or 1, _SEND_BYTES):
            piece, head = head + body[start : start + _SEND_BYTES], b""
            # Only the first piece skips the scheduler, so a long body holds up nobody.
            sent = self._stream.send_now(piece) if start == 0 else 0
            if sent < len(piece):
                with self._waiting_for_client(self._limits.timeout):
                    await self._stream.send_all(piece[sent:])

    async def _linger(self) -> None:
        with self._waiting_for_client(_LINGER):
            self._tcp.send_eof()
            while await self._tcp.receive():
                pass


def _head_of(response: Response, *, is_last: bool) -> bytes:
    """Return the status line and headers. With h11, they take a third of the time of a request."""
    status, body, content_type, headers = response
    lines = [f"Content-Type: {content_type}", f"Content-Length: {len(body)}"]
    lines += map(": ".join, headers)
    if is_last:
        lines.append("Connection: close")
    assert "".join(lines).isprintable(), "a line break would let a header forge others"
    return "\r\n".join([_first_lines(status, int(time())), *lines, "", ""]).encode("ascii")


@lru_cache(maxsize=16)
def _first_lines(status: HTTPStatus, second: int) -> str:
    return (
        f"HTTP/1.1 {status:d} {status.phrase}\r\n"
        f"Date: {formatdate(second, usegmt=True)}\r\n"
        "Cache-Control: no-store\r\n"
        "X-Content-Type-Options: nosniff"
    )
