"""One client's connection: its TLS, its requests and responses, and their timeouts.

A server that misjudges where a request ends takes part of a body for the next request, and carries
it out. So h11 alone decides where a request ends. Each request gets a new h11 state machine, which
parses all of it. Another request follows only if that machine has reached ``DONE``, and begins with
the bytes that the machine has left over. Nothing else passes from one request to the next.

Three things that h11 refuses are accepted, by rewriting a head before h11 sees it: empty lines
before a request (RFC 9112, 2.2), a missing ``Host``, and raw UTF-8 in the URL.
"""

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

from paxoskv.net.stream import Stream
from paxoskv.net.tls import begins_tls, serve_tls

from ._messages import Handler, Head, HttpError, Request, Response

MAX_HEAD_BYTES: Final = 16 * 1024
"""The longest request line with its headers."""

_LINGER: Final = 1.0  # seconds that a client has to close after the last response
_SEND_BYTES: Final = 64 * 1024  # per send, so that a shared body is never copied whole

_END_OF_HEAD: Final = re.compile(rb"(?<=\n)\r?\n")
_NOT_ASCII: Final = re.compile(rb"[\x80-\xff]")

_MALFORMED: Final = (
    "the URL or a header is malformed; look for a stray character, "
    "such as the carriage return of a line from a Windows file\n"
)


class Limits(NamedTuple):
    """The limits that a server imposes on its clients.

    Attributes:
        connections: the most open connections. When another arrives, the connection that has waited
            longest for its client is closed, so slow clients cannot lock out the others. If no
            connection is waiting, the new one is closed.
        body_bytes: the longest body of a request.
        timeout: the seconds that a client has to send a head or a body, or to read a part of a
            response.
        idle_timeout: for how many seconds a connection stays open between two requests. With 0,
            each connection carries only one request.
        accept_interval: the pause for each new connection, in seconds.
    """

    connections: int
    body_bytes: int = 0
    timeout: float = 10.0
    idle_timeout: float = 0.0
    accept_interval: float = 0.0


class HttpConnection:
    """One client's connection.

    Args:
        tcp: the accepted stream, which this takes over.
        limits: the server's limits.
        waiting: the server's connections that are waiting for their clients, and that it may close
            to make room. This connection adds itself whenever it waits.

    Attributes:
        peer: the client's IP address.
        scope: cancelling it ends the connection.
    """

    def __init__(
        self, tcp: trio.SocketStream, limits: Limits, waiting: dict[HttpConnection, None]
    ) -> None:
        self.peer: str = tcp.socket.getpeername()[0]
        self.scope = trio.CancelScope()
        self._stream = self._tcp = Stream.over(tcp)
        self._has_tls = False
        self._limits = limits
        self._waiting = waiting
        self._http = h11.Connection(h11.SERVER)  # of the current request
        self._keep_alive = limits.idle_timeout > 0  # whether the server wants another request
        self._is_idle = True  # no request has begun, so a stop need not wait

    def stop(self) -> None:
        """Take no further request."""
        self._keep_alive = False
        if self._is_idle:
            self.scope.cancel()

    async def serve(self, respond: Handler, tls: ssl.SSLContext | None) -> None:
        """Answer requests until the connection ends, and close it."""
        with self._tcp:
            with self.scope:
                if tls is None or await self._start_tls(tls):
                    await self._serve_requests(respond)
            if self._has_tls:  # also after a timeout or a stop (RFC 9112, 9.8)
                self._stream.send_eof()

    async def _start_tls(self, context: ssl.SSLContext) -> bool:
        """Return whether the client speaks TLS. One that does not is told so."""
        with self._waiting_for_client(self._limits.timeout):
            if begins_tls(first := await self._tcp.receive()):
                self._stream, self._has_tls = await serve_tls(context, self._tcp, first), True
                return True
        if first:
            await self._refuse(HttpError(HTTPStatus.BAD_REQUEST, "this port speaks HTTPS\n"))
        return False

    async def _serve_requests(self, respond: Handler) -> None:
        timeout = self._limits.timeout
        while data := await self._begin_request(timeout):
            try:
                head = await self._receive_head(data)
            except HttpError as error:  # nobody knows where this request ends
                await self._refuse(error)
                return
            if not await self._answer(respond, head):
                await self._linger()
                return
            timeout = self._limits.idle_timeout

    async def _begin_request(self, timeout: float) -> bytes:
        """Make a new state machine, and return the first bytes for it; b"" if the client closed.

        Other connections run first. On a busy server, the request has then usually arrived, and
        ``receive_now`` saves a timer and a wait. Without ``receive_now``, a GET costs a gateway
        up to 1.2 times the CPU time.
        """
        self._is_idle = True
        data, _ = self._http.trailing_data
        self._http = h11.Connection(h11.SERVER)
        # Count as waiting for a moment. Otherwise clients that send requests without a pause could
        # never be closed to make room, and would lock out all others.
        self._waiting[self] = None
        try:
            await trio.lowlevel.checkpoint()
        finally:
            self._waiting.pop(self, None)
        if not (data := (data or self._stream.receive_now()).lstrip(b"\r\n")):
            with self._waiting_for_client(timeout):
                while not data and (more := await self._receive()):
                    data = more.lstrip(b"\r\n")
        self._is_idle = False
        return data

    async def _answer(self, respond: Handler, head: Head) -> bool:
        """Have a request carried out, and send its response. Return whether another may follow."""
        with ExitStack() as until_sent:
            try:
                response = await respond(Request(head, self, until_sent))
            except HttpError as error:
                response = error.response
            self._skip_body()
            if self._http.their_state is h11.MIGHT_SWITCH_PROTOCOL:  # type: ignore[attr-defined]
                # The client has offered an upgrade. h11 must learn that the response declines it.
                self._http.send(h11.Response(status_code=response.status, headers=[]))
            is_last = not self._keep_alive or self._http.their_state is not h11.DONE
            await self._send(response, has_body=head.method != "HEAD", is_last=is_last)
        return self._keep_alive and not is_last

    async def _refuse(self, error: HttpError) -> None:
        """Answer bytes that are not a valid request, and end the connection."""
        await self._send(error.response, has_body=True, is_last=True)
        await self._linger()

    @contextmanager
    def _waiting_for_client(self, seconds: float) -> Iterator[None]:
        """End the connection if the ``with`` block takes too long, or if the server needs room."""
        self._waiting[self] = None
        self.scope.deadline = trio.current_time() + seconds
        try:
            yield
        finally:
            self.scope.deadline = math.inf
            self._waiting.pop(self, None)

    async def _receive(self) -> bytes:
        if self._has_tls:  # a TLS stream never yields while it has records, however tiny
            await trio.lowlevel.checkpoint()
        return await self._stream.receive()

    def _not_http(self) -> HttpError:
        why = "this is not HTTP/1\n" if self._has_tls else "this port speaks plain HTTP/1\n"
        return HttpError(HTTPStatus.BAD_REQUEST, why)

    async def _receive_head(self, data: bytes) -> Head:
        """Receive the rest of the head that ``data`` begins, and parse it."""
        if data[0] <= ord(" "):  # such as a TLS client, which would wait for an answer
            raise self._not_http()
        if not (end := _END_OF_HEAD.search(data, 0, MAX_HEAD_BYTES)):
            with self._waiting_for_client(self._limits.timeout):
                while not (end := _END_OF_HEAD.search(data, 0, MAX_HEAD_BYTES)):
                    if len(data) >= MAX_HEAD_BYTES:
                        too_long = f"the URL and headers are longer than {MAX_HEAD_BYTES} bytes\n"
                        raise HttpError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, too_long)
                    if not (more := await self._receive()):
                        raise self._not_http()
                    data += more
        self._http.receive_data(_made_strict(data[: end.start()]) + data[end.start() :])
        return self._parse_head()

    def _parse_head(self) -> Head:
        try:
            head = self._http.next_event()
        except h11.RemoteProtocolError as error:  # its text may quote a secret
            raise HttpError(HTTPStatus(error.error_status_hint), _MALFORMED) from None
        assert isinstance(head, h11.Request)
        headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        is_chunked = "transfer-encoding" in headers
        if is_chunked and "content-length" in headers:  # a proxy may disagree on where it ends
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

    def _skip_body(self) -> None:
        """Drop what has arrived of a body that nobody has read, without waiting for the rest."""
        with suppress(h11.RemoteProtocolError):
            while self._http.their_state is h11.SEND_BODY:
                event = self._http.next_event()
                if event is h11.NEED_DATA or (isinstance(event, h11.Data) and event.chunk_end):
                    break  # skipping thousands of tiny chunks would hold up other clients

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
        """Stop sending, and discard input until the client closes too (RFC 9112, 9.6).

        Closing with unread input would reset the connection, which can destroy the last response.
        """
        with self._waiting_for_client(_LINGER):
            if self._has_tls:
                self._stream.send_eof()
                await self._stream.send_all(b"")
            self._tcp.send_eof()
            while await self._tcp.receive():
                pass


def _made_strict(lines: bytes) -> bytes:
    """Escape raw bytes in the URL, and add a missing Host, in a head without its empty line."""
    if not lines.isascii():
        line, newline, fields = lines.partition(b"\n")
        method, space, rest = line.partition(b" ")
        rest = _NOT_ASCII.sub(lambda byte: b"%%%02X" % ord(byte[0]), rest)
        lines = method + space + rest + newline + fields
    return lines if b"\nhost:" in lines.lower() else lines + b"Host:\r\n"


def _head_of(response: Response, *, is_last: bool) -> bytes:
    """Return the status line and headers.

    If h11 wrote them, a GET would cost a gateway about 1.2 times the CPU time.
    """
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
