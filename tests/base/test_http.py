"""The HTTP server, on real sockets. tests/monitoring has its answers to malformed heads."""

from __future__ import annotations

import logging
import socket
from contextlib import ExitStack, asynccontextmanager
from http import HTTPStatus
from select import select

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from paxoskv._base.http import HttpServer, Limits, Request, Response, is_loopback_name
from paxoskv._base.identity import Address
from paxoskv.server.listening import closed_at_the_end, listen

LIMITS = Limits(connections=2, body_bytes=10, timeout=1000, idle_timeout=1000)


class Site:
    def __init__(self, limits: Limits) -> None:
        self.server = HttpServer(self.respond, limits, logging.getLogger(__name__))
        self.blocked, self.go_on, self.left = trio.Event(), trio.Event(), trio.Event()
        self.stopped = trio.Event()

    async def respond(self, request: Request) -> Response:
        if request.path == "/echo":
            return Response(HTTPStatus.OK, b"<%s>" % await request.body())
        if request.path == "/block":
            self.blocked.set()
            await self.go_on.wait()
        if request.path == "/poll":
            self.blocked.set()
            await request.wait_closed()
            self.left.set()
        return Response(HTTPStatus.OK, f"<{request.host} {request.path} {request.query}>".encode())

    async def send(self, data: bytes) -> trio.SocketStream:
        stream = await trio.open_tcp_stream(*self.address)
        self.streams.append(stream)
        await stream.send_all(data)
        return stream


@asynccontextmanager
async def open_site(limits: Limits = LIMITS):
    async def serve() -> None:
        await site.server.serve(listeners)
        site.stopped.set()

    site = Site(limits)
    listeners = await listen(Address("127.0.0.1", 0))
    site.address, site.streams = listeners[0].socket.getsockname(), []
    with closed_at_the_end(listeners), trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            yield site
            nursery.cancel_scope.cancel()
    for each in site.streams:
        await each.aclose()


def head(line: str, *headers: str) -> bytes:
    return "\r\n".join([f"{line} HTTP/1.1", "Host: h", *headers, "", ""]).encode()


async def read(stream: trio.SocketStream, until: bytes | None = None) -> bytes:
    """Read up to an ending, or else until the server closes."""
    data = b""
    async for more in stream:
        data += more
        if until and data.endswith(until):
            break
    return data


async def test_a_connection_carries_several_requests_even_if_they_come_at_once() -> None:
    async with open_site() as site:
        stream = await site.send(
            head("PUT /echo", "Content-Length: 3")
            + b"one"
            + head("PUT /unread", "Content-Length: 3")
            + b"two"
            + head("HEAD /head")
            + head("PUT /echo", "Transfer-Encoding: chunked", "Connection: close")
            + b"2\r\nfo\r\n2\r\nur\r\n0\r\n\r\n"
        )
        responses = (await read(stream)).split(b"HTTP/1.1 200 OK")[1:]
    bodies = [each.partition(b"\r\n\r\n")[2] for each in responses]
    assert bodies == [b"<one>", b"<h /unread {}>", b"", b"<four>"]


@pytest.mark.parametrize(
    ("target", "seen"),
    [
        ("/a/../%252F%C3%A9?x=1&x=2&y", "<h /a/../%2Fé {'y': '', 'x': '1'}>"),
        ("HTTP://other:1?x", "<other:1 / {'x': ''}>"),
        ("//a//b", "<h //a//b {}>"),
        ("/%ff", "the URL is not UTF-8\n"),
    ],
)
async def test_a_path_is_decoded_once_and_never_normalized(target: str, seen: str) -> None:
    async with open_site() as site:
        response = await read(await site.send(head(f"GET {target}", "Connection: close")))
    assert response.endswith(seen.encode())


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (head("PUT /echo", "Content-Length: 11"), 413),
        (head("PUT /echo", "Content-Length: 11", "Expect: 100-continue"), 413),
        (head("PUT /echo", "Content-Length: 200000") + bytes(200_000), 413),
        (head("PUT /echo", "Transfer-Encoding: chunked") + b"b\r\n01234567890\r\n", 413),
        (head("PUT /echo", "Transfer-Encoding: chunked") + b"x\r\n", 400),
        (head("PUT /echo", "Content-Length: 1", "Content-Length: 2"), 400),
        (head("PUT /echo", "Content-Length: 9", "Transfer-Encoding: chunked") + b"0\r\n\r\n", 400),
    ],
    ids=range(7),
)
async def test_a_bad_body_is_refused_at_once_and_ends_the_connection(
    data: bytes, status: int
) -> None:
    async with open_site() as site:
        response = await read(await site.send(data))
    assert response.startswith(b"HTTP/1.1 %d " % status)
    assert b"Connection: close" in response


async def test_a_client_that_asks_is_told_to_send_its_body() -> None:
    async with open_site() as site:
        stream = await site.send(head("PUT /echo", "Content-Length: 10", "Expect: 100-continue"))
        assert (await read(stream, b"\r\n\r\n")).startswith(b"HTTP/1.1 100 ")
        await stream.send_all(b"0123456789")
        assert (await read(stream, b">")).endswith(b"<0123456789>")


@pytest.mark.parametrize(
    ("data", "start"),
    [(b"", b""), (b"GET /", b""), (head("PUT /echo", "Content-Length: 2"), b"HTTP/1.1 408")],
)
async def test_a_slow_client_is_dropped(data: bytes, start: bytes) -> None:
    async with open_site(LIMITS._replace(timeout=0.05)) as site:
        assert (await read(await site.send(data)))[:12] == start


async def test_only_a_connection_that_waits_for_its_client_makes_room() -> None:
    async with open_site() as site:
        busy = await site.send(head("GET /block"))
        await site.blocked.wait()
        idle = await site.send(head("GET /"))
        await read(idle, b">")
        site.blocked = trio.Event()
        await site.send(head("GET /block"))
        await site.blocked.wait()
        assert await read(idle) == b""
        assert await read(await site.send(b"")) == b""  # both are busy now
        site.go_on.set()
        assert b" 200 " in await read(busy, b">")


async def test_a_burst_of_connections_is_accepted_in_few_passes_of_the_event_loop() -> None:
    async with open_site(LIMITS._replace(connections=30)) as site:
        with ExitStack() as stack:
            for _ in range(30):
                stack.enter_context(socket.create_connection(site.address))
            for _ in range(20):
                await trio.lowlevel.checkpoint()
            assert site.server.connections == 30


async def test_tiny_chunks_do_not_hold_up_the_event_loop() -> None:
    chunks = b"1\r\nx\r\n" * 50 + b"0\r\n\r\n"
    async with open_site(LIMITS._replace(body_bytes=50)) as site:
        unread = await site.send(head("PUT /", "Transfer-Encoding: chunked") + chunks)
        assert b"Connection: close" in await read(unread, b">")
        echo = await site.send(head("PUT /echo", "Transfer-Encoding: chunked") + chunks)
        for _ in range(40):
            await trio.lowlevel.checkpoint()
        assert not select([echo.socket], [], [], 0)[0]
        await read(echo, b"<%s>" % (b"x" * 50))


async def test_a_handler_learns_that_its_client_has_left() -> None:
    async with open_site() as site:
        stream = await site.send(head("GET /poll"))
        await site.blocked.wait()
        await stream.send_all(head("GET /next"))
        await wait_all_tasks_blocked(0.02)
        assert not site.left.is_set()
        await stream.aclose()
        await site.left.wait()


async def test_a_stop_closes_idle_connections_and_lets_requests_finish() -> None:
    async with open_site() as site:
        idle = await site.send(head("GET /"))
        await read(idle, b">")
        busy = await site.send(head("GET /block"))
        await site.blocked.wait()
        site.server.stop()
        assert await read(idle) == b""
        assert not site.stopped.is_set()
        site.go_on.set()
        assert b"Connection: close" in await read(busy)
        await site.stopped.wait()


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST:1", "127.0.0.2:8500", "[::1]:1", "[::1]"])
def test_a_loopback_name(host: str) -> None:
    assert is_loopback_name(host)


@pytest.mark.parametrize(
    "host", ["", "localhost.example", "127.0.0.1.example:1", "a@localhost", "0.0.0.0", "[", "::1"]
)
def test_any_other_name(host: str) -> None:
    assert not is_loopback_name(host)
