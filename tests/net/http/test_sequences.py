"""For any requests, split anywhere, the server does what a plain h11 server would.

The plain server gets all bytes at once, and keeps one h11 state machine for the connection. Both
must carry out the same requests, refuse the same ones, and close at the same point. The real server
has one freedom: if it answers without reading a body, it may close instead of waiting for the rest.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import suppress
from http import HTTPStatus
from io import BytesIO
from itertools import pairwise
from random import Random
from typing import NamedTuple
from urllib.parse import quote_from_bytes, unquote

import h11
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from paxoskv._base.identity import Address
from paxoskv.member.server.listening import closed_at_the_end, listen
from paxoskv.net.http import MAX_HEAD_BYTES, HttpServer, Limits, Request, Response
from tests.tiers import sizes

LIMITS = Limits(connections=10, body_bytes=100, timeout=1000, idle_timeout=1000)

SMUGGLED = b"DELETE /smuggled HTTP/1.1\r\nHost: h\r\n\r\n"
BODIES = [b"", b"x", b"\r\n", b"0\r\n\r\n", SMUGGLED, SMUGGLED, SMUGGLED * 3]
METHODS = [b"GET", b"PUT"] * 5 + [b"HEAD", b"DELETE", b"CONNECT", b"1!"]
PATHS = [b"/a", b"/b?c"] * 3 + [b"/unread", b"/wait", "/é".encode(), b"/%ff"]
UNUSUAL_FIELDS = [
    b"Connection: close",
    b"Connection: keep-alive",
    b"Connection: Upgrade\r\nUpgrade: h2c",
    b"Connection: Upgrade, close\r\nUpgrade: h2c",
    b"Expect: 100-continue",
    b"Content-Length: 1",
    b"Content-Length: -1",
    b"Content-Length : 1",
    b"Content-Length: " + b"1" * 30,
    b"Transfer-Encoding: chunked",
    b"Transfer-Encoding: gzip",
    b"Host: other",
    b"Cookie: " + b"x" * MAX_HEAD_BYTES,
    b"Cookie: \xff",
    b" folded",
]
NOISE = [b"", b"\r\n", b"\n", b"\r", b" ", b"\0", b"\x16", b"\xff", b"0", b":", b"\r\n\r\n"]


def random_request(random: Random) -> bytes:
    version = b"HTTP/1.0" if random.random() < 0.03 else b"HTTP/1.1"
    fields = [b"Host: h"] if random.random() < 0.9 else []
    body = random.choice(BODIES) if random.random() < 0.5 else b""
    if random.random() < 0.2:
        fields.append(b"Transfer-Encoding: chunked")
        chunks = [b"%x\r\n%s\r\n" % (len(each), each) for each in (body[:3], body[3:]) if each]
        body = b"".join(chunks) + random.choice([b"0\r\n\r\n", b"0;a\r\nTrailer: b\r\n\r\n"])
    elif body:
        fields.append(b"Content-Length: %d" % len(body))
    while random.random() < 0.2:
        fields.insert(random.randint(0, len(fields)), random.choice(UNUSUAL_FIELDS))
    line = b" ".join([random.choice(METHODS), random.choice(PATHS), version])
    return (b"\n" if random.random() < 0.1 else b"\r\n").join([line, *fields, b"", body])


def damaged(data: bytes, random: Random) -> bytes:
    at = random.choice([0, len(data), random.randrange(len(data)), random.randrange(len(data))])
    noise = random.choice([*NOISE, random.randbytes(1)])
    return data[:at] + noise + data[at + random.choice([0, 0, 1, 2, len(data)]) :]


def random_pieces(random: Random) -> list[bytes]:
    """Return some requests, in the pieces in which they are sent."""
    data, cuts, request = b"", {0}, random_request(random)
    for _ in range(random.randint(1, 8)):
        if random.random() < 0.7:  # otherwise it is repeated
            request = random_request(random)
        data += damaged(request, random) if random.random() < 0.15 else request
        if random.random() < 0.5:
            cuts.add(len(data))
    cuts.update(random.randint(0, len(data)) for _ in range(random.choice([0, 2, 20])))
    return [data[start:end] for start, end in pairwise(sorted({*cuts, len(data)}))]


class Outcome(NamedTuple):
    """What becomes of a request.

    Attributes:
        done: the method, path, headers and body that are carried out; None: it is refused.
        must_close, may_close: the connection, after the response.
    """

    done: tuple | None
    must_close: bool = False
    may_close: bool = False


def read_head(source: BytesIO) -> bytes:
    """Read up to an empty line, and mend what the real server tolerates. b"": the end."""
    while (first := source.read(1)) in {b"\r", b"\n"}:
        pass
    lines = [first + source.readline()]
    while lines[-1] not in {b"", b"\n", b"\r\n"}:
        lines.append(source.readline())
    if sum(map(len, lines)) > MAX_HEAD_BYTES:
        return b"too long\r\n\r\n"
    method, space, rest = lines[0].partition(b" ")
    lines[0] = method + space + quote_from_bytes(rest, safe=bytes(range(128))).encode()
    if lines[-1] and not any(each.lower().startswith(b"host:") for each in lines[1:]):
        lines.insert(-1, b"Host:\r\n")
    return b"".join(lines)


def plain_server(source: BytesIO) -> Iterator[Outcome]:
    http = h11.Connection(h11.SERVER)
    while head := read_head(source):
        http.receive_data(head)
        request = None
        with suppress(h11.RemoteProtocolError):
            request = http.next_event()
        if not isinstance(request, h11.Request):
            yield Outcome(None, must_close=True)
            return
        headers = {name.decode(): value.decode("latin-1") for name, value in request.headers}
        if {"content-length", "transfer-encoding"} <= headers.keys():  # RFC 9112, 6.1
            yield Outcome(None, must_close=True)
            return

        body, start = b"", source.tell()
        with suppress(h11.RemoteProtocolError):
            while http.their_state is h11.SEND_BODY:
                if (event := http.next_event()) is h11.NEED_DATA:
                    http.receive_data(source.read(1))
                elif isinstance(event, h11.Data):
                    body += event.data

        done, is_read = None, False
        with suppress(UnicodeDecodeError):
            unquote(request.target.decode(), errors="strict")
            path = unquote(request.target.partition(b"?")[0]) or "/"
            is_read = http.their_state is not h11.ERROR and len(body) <= LIMITS.body_bytes
            if path == "/unread":
                done, is_read = (request.method.decode(), path, headers, None), False
            elif is_read:
                done = request.method.decode(), path, headers, body
        http.send(h11.Response(status_code=200 if done else 400, headers=[]))
        must_close = http.their_state is not h11.DONE
        yield Outcome(done, must_close, may_close=not is_read and source.tell() > start)
        if must_close:
            return
        http.send(h11.EndOfMessage())
        http.start_next_cycle()


async def exchange(address: Address, pieces: list[bytes], *, then_eof: bool) -> bytes:
    """Let the server see each piece by itself, and return all that it sends until it closes."""
    received = b""
    async with await trio.open_tcp_stream(*address) as stream:
        with suppress(trio.BrokenResourceError):  # on a slow machine, it may stop lingering
            for piece in pieces:
                await stream.send_all(piece)
                await wait_all_tasks_blocked()
            if then_eof:
                await stream.send_eof()
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                received += data
    return received


async def compare(seeds: range) -> None:
    async def respond(request: Request) -> Response:
        body = None if request.path == "/unread" else await request.body()
        done.append((request.method, request.path, request.headers, body))
        if request.path == "/wait":
            with trio.move_on_after(0.001):
                await request.wait_closed()
        return Response(HTTPStatus.OK)

    listeners = await listen(Address("127.0.0.1", 0))
    address = Address(*listeners[0].socket.getsockname())
    with closed_at_the_end(listeners):
        async with trio.open_nursery() as nursery:
            server = HttpServer(respond, LIMITS, logging.getLogger(__name__))
            nursery.start_soon(server.serve, listeners)
            for seed in seeds:
                pieces, done = random_pieces(Random(seed)), []
                source = BytesIO(b"".join(pieces))
                expected = [*plain_server(source)]
                # If the plain server leaves input unread, the real one must close unprompted.
                with trio.fail_after(60):
                    received = await exchange(address, pieces, then_eof=not source.read())

                heads = re.findall(rb"HTTP/1\.1 [2-5].*?\r\n\r\n", received, re.DOTALL)
                closes = [b"Connection: close" in each for each in heads]
                if closes[-1:] == [True] and len(heads) <= len(expected):
                    last = expected[len(heads) - 1]
                    if last.may_close:
                        expected[len(heads) - 1 :] = [last._replace(must_close=True)]
                assert done == [each.done for each in expected if each.done], seed
                assert closes == [each.must_close for each in expected], seed
                accepted = [each.startswith(b"HTTP/1.1 200") for each in heads]
                assert accepted == [bool(each.done) for each in expected], seed
            nursery.cancel_scope.cancel()


@pytest.mark.heavy
@pytest.mark.parametrize("seeds", sizes(300, 20_000))
async def test_the_server_does_what_a_plain_h11_server_would(seeds: int, caplog) -> None:
    await compare(range(seeds))
    assert not [each for each in caplog.records if each.levelno >= logging.ERROR]
