"""The HTTP server of the endpoints outlasts whatever its clients do."""

from __future__ import annotations

import socket
import struct
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from http import HTTPStatus

import pytest
import trio

from paxoskv._base.identity import Address
from paxoskv.member.monitoring import _http
from paxoskv.member.monitoring._http import MAX_HTTP_CONNECTIONS, serve_pages
from paxoskv.member.server.listening import closed_at_the_end, listen
from paxoskv.net.http import MAX_HEAD_BYTES, Response

from .scraping import exchange, get


def broken() -> Response:
    raise KeyError("a secret")


@pytest.fixture
async def address(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Address]:
    monkeypatch.setattr(_http, "HTTP_TIMEOUT", 1000)  # so that it hides nothing
    listeners = await listen(Address("127.0.0.1", 0))
    pages = {"/fine": lambda: Response(HTTPStatus.OK, b"fine"), "/broken": broken}
    with closed_at_the_end(listeners):
        nursery.start_soon(serve_pages, listeners, pages)
        yield Address(*listeners[0].socket.getsockname())
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("request_", "status", "end"),
    [
        (b"GET /fine?verbose HTTP/1.0\n\n", 200, b"\r\n\r\nfine"),
        (b"HEAD /fine HTTP/1.1\r\n\r\n", 200, b"\r\n\r\n"),
        (b"GET / HTTP/1.1\r\n\r\n", 404, b"try /fine, /broken\n"),
        (b"POST /fine HTTP/1.1\r\n\r\n", 405, b"HEAD\n"),
        (b"GET /broken HTTP/1.1\r\n\r\n", 500, b"log\n"),
        (b"hello \xff\r\n\r\n", 400, b"file\n"),
        (b"\x16\x03\x01", 400, b"HTTP/1\n"),
        (b"GET http://example:9331/fine HTTP/1.1\r\nHost: other\r\n\r\n", 200, b"fine"),
        (b"\r\nGET /fine HTTP/1.1\r\nHost: example\r\n\r\n", 200, b"fine"),
        pytest.param(b"GET /%s b HTTP/1.1\r\n\r\n" % (b"a" * 16000), 400, b"file\n", id="space"),
        pytest.param(b"GET /".ljust(MAX_HEAD_BYTES, b"a"), 431, b"bytes\n", id="endless"),
        pytest.param(
            b"GET /fine HTTP/1.1\r\nA: %s\r\n\r\n" % (b"a" * 20000), 431, b"\n", id="long"
        ),
    ],
)
async def test_each_request_gets_its_status(
    address: Address, request_: bytes, status: int, end: bytes
) -> None:
    with trio.fail_after(60):
        response = await exchange(address, request_)
    assert response.startswith(b"HTTP/1.1 %d " % status)
    assert response.endswith(end)
    assert b"\r\nDate: " in response
    assert await get(address, "/fine") == (200, "fine")


async def test_silent_clients_make_room_for_a_probe(address: Address) -> None:
    async with AsyncExitStack() as stack:
        oldest, *_ = [
            await stack.enter_async_context(await trio.open_tcp_stream(*address))
            for _ in range(MAX_HTTP_CONNECTIONS)
        ]
        with trio.fail_after(60):
            assert await get(address, "/fine") == (200, "fine")
            assert await oldest.receive_some() == b""


async def test_a_reset_ends_that_connection_only(address: Address) -> None:
    async with await trio.open_tcp_stream(*address) as stream:
        await stream.send_all(b"GET /fi")
        assert await get(address, "/fine") == (200, "fine")  # so it was accepted by now
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert await get(address, "/fine") == (200, "fine")
