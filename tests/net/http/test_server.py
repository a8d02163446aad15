"""The HTTP server, on real sockets. tests/member/monitoring has its answers to malformed heads."""

from __future__ import annotations

import errno
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from http import HTTPStatus
from select import select
from subprocess import DEVNULL, PIPE

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from bench.harness.certificates import certify, make_ca
from paxoskv._base.identity import Address
from paxoskv.member.server.listening import closed_at_the_end, listen
from paxoskv.net.certificates import https_context
from paxoskv.net.http import MAX_HEAD_BYTES, HttpServer, Limits, Request, Response, is_loopback_name

LIMITS = Limits(connections=2, body_bytes=10, timeout=1000, idle_timeout=1000)
LARGE = bytes(range(256)) * 40_000 + b"the end"


class Site:
    def __init__(self, limits: Limits, tls: ssl.SSLContext | None) -> None:
        self.server = HttpServer(self.respond, limits, logging.getLogger(__name__), tls)
        self.answered = 0
        self.blocked, self.go_on, self.left = trio.Event(), trio.Event(), trio.Event()
        self.stopped = trio.Event()

    async def respond(self, request: Request) -> Response:
        self.answered += 1
        if request.path == "/large":
            return Response(HTTPStatus.OK, LARGE[-int(request.query.get("bytes", 0)) :])
        if request.path == "/echo":
            return Response(HTTPStatus.OK, b"<%s>" % await request.body())
        if request.path == "/forge":
            return Response(HTTPStatus.OK, headers=[("A", "a\r\nB: b")])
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
async def open_site(limits: Limits = LIMITS, tls: ssl.SSLContext | None = None):
    async def serve() -> None:
        await site.server.serve(listeners)
        site.stopped.set()

    site = Site(limits, tls)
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
    data = bytearray()
    async for more in stream:
        data += more
        if until and data.endswith(until):
            break
    return bytes(data)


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


async def test_a_request_with_the_headers_of_the_last_is_still_one_of_its_own() -> None:
    other_host = b"GET /d HTTP/1.1\r\nHost: i\r\n\r\n"
    with_body = head("GET /echo", "Content-Length: 2", "Expect: 100-continue")
    chunked = head("PUT /echo", "Transfer-Encoding: chunked", "Expect: 100-continue")
    too_large = head("PUT /echo", "Content-Length: 11") + bytes(11)
    exchanges = [
        (head("GET /a"), b"<h /a {}>"),
        (head("GET /b?c"), b"<h /b {'c': ''}>"),
        (head("GET /%ff"), b"the URL is not UTF-8\n"),
        (head("GET /echo"), b"<>"),
        (head("HEAD /echo"), b"\r\n\r\n"),
        (other_host, b"<i /d {}>"),
        *[(with_body, b"\r\n\r\n"), (b"ab", b"<ab>")] * 2,
        (with_body + b"cd", b"<cd>"),
        (with_body + b"ef" + head("GET /f"), b"<h /f {}>"),
        *[(too_large, b"10 bytes\n")] * 2,
        *[(chunked, b"\r\n\r\n"), (b"1\r\ng\r\n0\r\n\r\n", b"<g>")] * 2,
        *[(head("GET /e") + head("GET /f"), b"<h /f {}>")] * 2,
        (head("GET /\x7f"), b"Windows file\n"),
    ]
    async with open_site() as site:
        stream = await site.send(b"")
        for request, ending in exchanges:
            await stream.send_all(request)
            assert (await read(stream, ending)).endswith(ending)
        assert await read(stream) == b""
        assert site.answered == 18


@pytest.mark.parametrize(
    ("refused", "status"),
    [
        (head("PUT /echo", "Cookie: " + "x" * MAX_HEAD_BYTES, "Content-Length: 30"), 431),
        (head("PUT /echo", "Content-Length: x"), 400),
        (b"\0", 400),
    ],
    ids=["long head", "bad length", "stray byte"],
)
async def test_nothing_is_carried_out_after_a_refused_head(refused: bytes, status: int) -> None:
    async with open_site() as site:
        stream = await site.send(head("GET /"))
        await read(stream, b">")
        await stream.send_all(refused)
        response = await read(stream, b"\n")
        await stream.send_all(head("DELETE /other"))
        assert response.startswith(b"HTTP/1.1 %d " % status)
        assert await read(stream) == b""
        assert site.answered == 1


async def test_an_empty_line_after_a_request_begins_no_other() -> None:
    async with open_site() as site:
        closing, staying = [await site.send(head("GET /") + b"\r\n") for _ in range(2)]
        await closing.send_eof()
        assert (await read(closing)).count(b"HTTP/1.1 ") == 1
        await read(staying, b">")
        site.server.stop()
        assert await read(staying) == b""


async def test_an_offer_to_upgrade_is_ignored() -> None:
    offers = [
        head("GET /", f"Connection: {options}", "Upgrade: h2c")
        for options in ("Upgrade", "Upgrade, close", "Upgrade")
    ]
    async with open_site() as site:
        responses = (await read(await site.send(b"".join(offers)))).split(b"HTTP/1.1 200 OK")[1:]
    assert [b"Connection: close" in each for each in responses] == [False, True]


async def test_a_bug_ends_only_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    async with open_site() as site:
        assert await read(await site.send(head("GET /forge"))) == b""
        assert b" 200 " in await read(await site.send(head("GET /")), b">")
    assert "a line break" in caplog.text


async def test_a_get_that_came_while_the_last_one_waited_is_answered_once() -> None:
    async with open_site() as site:
        stream = await site.send(head("GET /poll"))
        await site.blocked.wait()
        await stream.send_all(head("GET /next"))
        await stream.send_eof()
        responses = await read(stream)
    assert responses.count(b"HTTP/1.1 200") == 2
    assert responses.endswith(b"<h /next {}>")


@pytest.mark.parametrize(
    ("target", "seen"),
    [
        ("/a/../%252F%C3%A9?x=1&x=2&y", "<h /a/../%2Fé {'y': '', 'x': '1'}>"),
        ("HTTP://other:1?x", "<other:1 / {'x': ''}>"),
        ("//a//b", "<h //a//b {}>"),
        ("/é%C3%A9%zz?ü=€", "<h /éé%zz {'ü': '€'}>"),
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
        client = socket.create_connection(site.address)
        client.sendall(data)  # no await comes first, so the server has not started its timer
        async with trio.SocketStream(trio.socket.from_stdlib_socket(client)) as stream:
            assert (await read(stream))[:12] == start


async def test_only_a_connection_that_waits_for_its_client_makes_room(caplog) -> None:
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
    assert caplog.records[0].levelno == logging.WARNING
    assert "all 2 HTTP connections are in use" in caplog.messages[0]


async def test_failures_to_accept_are_logged_but_not_each(caplog, autojump_clock) -> None:
    class Exhausted:
        async def accept(self) -> None:
            raise OSError(errno.EMFILE, "Too many open files")

    with trio.move_on_after(1.5):
        await Site(LIMITS._replace(accept_interval=0.01), None).server.serve([Exhausted()])
    assert [each.levelno for each in caplog.records] == [logging.WARNING] * 2
    assert "Too many open files" in caplog.text


async def test_clients_that_never_pause_make_room_too() -> None:
    async with open_site(LIMITS._replace(connections=1)) as site:
        await site.send(head("GET /") * 500)
        newcomer = await site.send(head("GET /new"))
        assert (await read(newcomer, b">")).endswith(b"<h /new {}>")
        assert site.answered < 500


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


async def passes_until(is_done: Callable[[], object]) -> int:
    """Count the passes of the event loop."""
    passes = 0
    while not is_done():
        await trio.lowlevel.checkpoint()
        passes += 1
    return passes


async def test_requests_that_come_at_once_do_not_hold_up_the_event_loop() -> None:
    async with open_site() as site:
        await site.send(head("GET /") * 50)
        assert await passes_until(lambda: site.answered == 50) > 40


@pytest.mark.real_time  # it may wait for TCP's timers
async def test_responses_arrive_whole_at_a_client_that_reads_late() -> None:
    async with open_site() as site:
        last = head("GET /", "Connection: close")
        stream = await site.send(head("GET /large?bytes=50000") * 200 + last)
        await wait_all_tasks_blocked(0.02)
        assert site.answered < 200
        _, *responses, _ = (await read(stream)).split(b"HTTP/1.1 200 OK")
    assert [each.partition(b"\r\n\r\n")[2] for each in responses] == [LARGE[-50_000:]] * 200


@pytest.fixture(scope="module")
def contexts(tmp_path_factory: pytest.TempPathFactory) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    files = certify(make_ca(tmp_path_factory.mktemp("https"), "ca"), "site")
    return https_context(files.cert, files.key), ssl.create_default_context(cafile=files.ca)


@pytest.mark.real_time  # it may wait for TCP's timers
async def test_https_carries_more_than_the_socket_holds_and_survives_a_plain_client(
    contexts,
) -> None:
    server, client = contexts
    async with open_site(tls=server) as site:
        assert (await read(await site.send(head("GET /")))).endswith(b"this port speaks HTTPS\n")
        assert b"HTTP" not in await read(await site.send(b"\x16\x03\x01\x00\x04" + bytes(4)))
        stream = trio.SSLStream(await site.send(b""), client, server_hostname="127.0.0.1")
        await stream.send_all(head("GET /large"))
        await wait_all_tasks_blocked(0.02)
        assert (await read(stream, b"the end")).partition(b"\r\n\r\n")[2] == LARGE
        await stream.send_all(head("GET /next"))
        assert (await read(stream, b">")).endswith(b"<h /next {}>")


@pytest.mark.real_time  # it may wait for TCP's timers
@pytest.mark.parametrize("why", ["asked", "refused", "idle", "stopped"])
async def test_https_ends_with_close_notify(contexts, why: str) -> None:
    """Without it, reading to the end raises an error."""
    server, client = contexts
    headers = {"asked": ["Connection: close"], "refused": ["no colon"]}.get(why, [])
    limits = LIMITS._replace(idle_timeout=0.01) if why == "idle" else LIMITS
    async with open_site(limits, server) as site:
        stream = trio.SSLStream(await site.send(b""), client, server_hostname="127.0.0.1")
        await stream.send_all(head("GET /large", *headers))
        if why == "stopped":
            await read(stream, b"the end")
            site.server.stop()
        await read(stream)


async def test_many_tls_records_do_not_hold_up_the_event_loop(contexts) -> None:
    server, client = contexts
    async with open_site(tls=server) as site:
        tcp, records = await site.send(b""), trio.testing.MemorySendStream()
        stream = trio.SSLStream(tcp, client, server_hostname="127.0.0.1")
        await stream.do_handshake()
        stream.transport_stream = records
        for byte in head("GET /" + "a" * 50):
            await stream.send_all(bytes([byte]))
        await tcp.send_all(records.get_data_nowait())
        assert await passes_until(lambda: site.answered) > 50


async def test_a_client_that_renegotiates_is_dropped(contexts) -> None:
    server, _ = contexts
    async with open_site(tls=server) as site, trio.open_nursery() as nursery:
        command = ["openssl", "s_client", "-tls1_2", "-connect", str(Address(*site.address))]
        pipes = {"stdin": PIPE, "stdout": DEVNULL, "stderr": DEVNULL}
        client = await nursery.start(partial(trio.run_process, command, check=False, **pipes))
        async with client.stdin:
            await client.stdin.send_all(b"R\n")
            assert await client.wait() != 0
        assert site.answered == 0


async def test_a_client_that_never_shakes_hands_is_dropped(contexts) -> None:
    server, _ = contexts
    async with open_site(LIMITS._replace(timeout=0.05), server) as site:
        assert await read(await site.send(b"")) == b""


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
