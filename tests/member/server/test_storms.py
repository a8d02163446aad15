"""Many clients connect to a busy server at once, and all get in."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack
from http import HTTPStatus
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from paxoskv import open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv._base.tasks import background_nursery
from paxoskv.client.links.remote import Remote
from paxoskv.limits import CONNECT_TIMEOUT, GREETING_TIMEOUT
from paxoskv.member.acceptor.host import Host
from paxoskv.member.monitoring._http import serve_pages
from paxoskv.member.server.listening import closed_at_the_end, listen
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from paxoskv.net.accepting import MAX_TLS_BATCH, MIN_BATCH, accept_forever
from paxoskv.net.http import Response
from paxoskv.net.stream import Stream
from paxoskv.net.tls import accept
from tests.support.network import network

PASS = 0.1  # seconds for each pass of a busy event loop


@pytest.fixture
async def listener() -> AsyncIterator[trio.SocketListener]:
    with closed_at_the_end(listeners := await listen(Address("127.0.0.1", 0))):
        yield listeners[0]


def connect(stack: ExitStack, listener: trio.SocketListener, count: int) -> list[socket.socket]:
    address = listener.socket.getsockname()
    return [stack.enter_context(socket.create_connection(address, 10)) for _ in range(count)]


async def be_busy(clock: MockClock, seconds: float) -> None:
    for _ in range(round(seconds / PASS)):
        clock.jump(PASS)
        await trio.lowlevel.checkpoint()


async def test_a_busy_member_greets_all_before_they_give_up(listener, mock_clock) -> None:
    (identity,) = new_cluster([Address(*listener.socket.getsockname())])
    with ExitStack() as stack:
        clients = connect(stack, listener, 100)
        async with background_nursery() as nursery:
            await nursery.start(Server(Host(identity, Memory())).serve, [listener])
            await be_busy(mock_clock, CONNECT_TIMEOUT)
            assert all(b"paxoskv" in each.recv(100) for each in clients)
    assert listener.socket.fileno() == -1


async def test_a_busy_member_answers_a_burst_of_probes(listener, mock_clock) -> None:
    with ExitStack() as stack:
        for each in (clients := connect(stack, listener, 60)):
            each.sendall(b"GET / HTTP/1.0\r\n\r\n")
        async with background_nursery() as nursery:
            nursery.start_soon(serve_pages, [listener], {"/": lambda: Response(HTTPStatus.OK, b"")})
            await be_busy(mock_clock, 3)
            assert all(b" 200 " in each.recv(100) for each in clients)


async def test_r12_a_full_server_takes_small_batches_and_warns(listener, mock_clock) -> None:
    def start(stream: trio.SocketStream) -> None:
        times.append(trio.current_time())
        stream.socket.close()

    times, warnings = [], []
    with ExitStack() as stack:
        connect(stack, listener, 15 * MIN_BATCH)
        async with background_nursery() as nursery:
            nursery.start_soon(accept_forever, listener, start, lambda: 0, warnings.append)
            await be_busy(mock_clock, 1)
            assert not warnings
            await be_busy(mock_clock, 4)
    assert [times.count(each) for each in set(times)] == [MIN_BATCH] * 15
    assert "arrive faster" in warnings[0]


async def test_a_member_begins_few_handshakes_in_one_pass(listener, mock_clock) -> None:
    async def handshake(_) -> None:
        passes[trio.current_time()] += 1
        await trio.sleep_forever()

    passes = Counter()
    (identity,) = new_cluster([Address(*listener.socket.getsockname())])
    with ExitStack() as stack:
        connect(stack, listener, 60)
        async with background_nursery() as nursery:
            await nursery.start(Server(Host(identity, Memory()), 100, handshake).serve, [listener])
            await be_busy(mock_clock, CONNECT_TIMEOUT)
    assert passes.total() == 60
    assert max(passes.values()) <= MAX_TLS_BATCH


async def test_no_handshake_is_spent_on_a_client_that_has_given_up(listener) -> None:
    context = Mock()
    with ExitStack() as stack:
        connect(stack, listener, 1)[0].sendall(b"\x16")
    with Stream.over(await listener.accept()) as stream, pytest.raises(trio.BrokenResourceError):
        await accept(context, stream)
    assert not context.mock_calls


async def test_a_client_gets_into_a_member_that_greets_late(autojump_clock) -> None:
    async def serve_late(stream: trio.abc.Stream) -> None:
        await trio.sleep(3 * CONNECT_TIMEOUT)
        await serve(stream)

    async with network(1) as (member,):
        serve, member.serve = member.serve, serve_late
        async with open_kv([member.address], timeout=30) as kv:
            assert await kv.get("key") is None


async def test_r12_patience_is_bounded_and_ends_with_a_greeting(autojump_clock) -> None:
    async def wait_in_vain() -> float:
        began = trio.current_time()
        with pytest.raises(TimeoutError, match="did not greet"):
            await remote.greeting()
        return round(trio.current_time() - began)

    async with network(1) as (member,):
        remote = Remote(member.identity.address, None)
        member.cut_off = True
        assert [await wait_in_vain() for _ in range(6)] == [2, 4, 6, 8, *[GREETING_TIMEOUT] * 2]
        member.cut_off = False
        await remote.greeting()
        member.cut_off = True
        assert await wait_in_vain() == CONNECT_TIMEOUT
