"""The contract of a Stream: every kind behaves alike, whenever and however its connection fails."""

from __future__ import annotations

import errno
import os
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import pytest
import trio
from trio.testing import (
    lockstep_stream_pair,
    open_stream_to_socket_listener,
    wait_all_tasks_blocked,
)

from bench.harness.certificates import Files, certify, make_ca
from paxoskv import ProtocolError
from paxoskv.net.stream import Stream
from paxoskv.net.tls import Certificates, client_context, connect
from tests.conftest import needs_openssl
from tests.harness.clock import IDLE_WAIT

pytestmark = needs_openssl

LARGE = bytes(range(256)) * 4096  # more than the sockets of these tests take at once
KEEP_IDLE: int = getattr(socket, "TCP_KEEPIDLE", 0x10)  # on macOS it is TCP_KEEPALIVE
BAD_RECORD = b"\x17\x03\x03\x00\x20" + bytes(32)  # application data that cannot be decrypted
HOST = "127.0.0.1"

Broken, Closed = trio.BrokenResourceError, trio.ClosedResourceError

KINDS = "tcp", "tls client", "tls server", "memory"
FAULTS = [
    *[(kind, fault) for kind in KINDS for fault in ("end", "close")],
    *[(kind, "reset") for kind in KINDS if kind != "memory"],
    *[(kind, "corrupt") for kind in KINDS if "tls" in kind],
]

RECEIVED = {"end": b"", "reset": Broken, "corrupt": Broken, "close": Closed}
"""The outcome of the first ``receive`` after each fault."""

SENT = {"end": Broken, "reset": Broken, "corrupt": Broken, "close": Closed}
"""The outcome of ``send_all`` after each fault."""

every_kind = pytest.mark.parametrize("kind", KINDS)
every_fault = pytest.mark.parametrize(("kind", "fault"), FAULTS)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Files:
    return certify(make_ca(tmp_path_factory.mktemp("certificates"), "ca"), "member")


async def tcp() -> tuple[trio.SocketStream, trio.SocketStream]:
    (listener,) = await trio.open_tcp_listeners(0, host=HOST)
    async with listener:
        ends = await open_stream_to_socket_listener(listener), await listener.accept()
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
    return ends


class Pair(NamedTuple):
    """The two ends of a connection, and the socket below the far one."""

    ours: Stream
    theirs: Stream
    wire: socket.socket | None

    def inject(self, fault: str) -> None:
        """Let a fault happen to our end."""
        if fault == "close":
            self.ours.close()
        elif self.wire is None:
            self.theirs.close()
        elif fault == "corrupt":
            self.wire.send(BAD_RECORD)
        else:
            if fault == "reset":
                self.wire.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            else:  # with unread data, closing alone would be a reset
                with suppress(OSError):  # our end may have reset it already
                    self.wire.shutdown(socket.SHUT_WR)
            self.theirs.close()
            self.wire.close()


@asynccontextmanager
async def pair(kind: str, files: Files | None = None) -> AsyncIterator[Pair]:
    if kind == "memory":
        ours, theirs = map(Stream.over, lockstep_stream_pair())
        with trio.fail_after(20), ours, theirs:
            yield Pair(ours, theirs, None)
        return
    near, far = await tcp()
    with (
        trio.fail_after(20),
        socket.socket(fileno=os.dup(far.socket.fileno())) as wire,
        Stream.over(near) as ours,
        Stream.over(far) as theirs,
    ):
        ends = {"ours": ours, "theirs": theirs}

        async def encrypt(name: str, as_client: bool) -> None:
            assert files
            ends[name] = await handshake(files, ends[name], as_client)

        if kind != "tcp":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(encrypt, "ours", kind == "tls client")
                nursery.start_soon(encrypt, "theirs", kind == "tls server")
        yield Pair(ends["ours"], ends["theirs"], wire)


async def handshake(files: Files, stream: Stream, as_client: bool) -> Stream:
    certificates = Certificates(*files)
    return await (certificates.connect(stream, HOST) if as_client else certificates.accept(stream))


async def outcome(operation: Awaitable[object]) -> object:
    """Return the result, or the type of an error that the contract allows. Others are raised."""
    try:
        return await operation
    except (Broken, Closed) as error:
        return type(error)


async def received(stream: Stream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = await stream.receive()
        assert more, "the connection has ended"
        data += more
    return data


async def send_until_it_fails(stream: Stream) -> None:
    while True:  # the system learns of the end only from the answer to the first data
        await stream.send_all(LARGE[stream.send_now(LARGE) :])


async def check_that_it_stays_dead(stream: Stream, fault: str) -> None:
    for _ in range(2):
        assert await outcome(send_until_it_fails(stream)) is SENT[fault]
        assert stream.send_now(b"too late") == 0
        assert stream.receive_now() == b""
        # The system reports a reset once, to whichever call comes first, and then only the end.
        allowed = (b"", Broken) if fault in {"end", "reset"} else (RECEIVED[fault],)
        assert await outcome(stream.receive()) in allowed
    stream.close()
    stream.close()
    assert stream.send_now(b"too late") == 0
    assert stream.receive_now() == b""
    assert await outcome(stream.send_all(b"too late")) is Closed
    assert await outcome(stream.receive()) is Closed


# --- Without faults ------------------------------------------------------------------------


@pytest.mark.real_time  # it may wait for TCP's timers
@every_kind
async def test_what_is_not_sent_at_once_is_sent_later(kind: str, files: Files) -> None:
    async with pair(kind, files) as (ours, theirs, _), trio.open_nursery() as nursery:
        sent = 0
        while more := ours.send_now(LARGE[sent : sent + 10_000]):
            sent += more
        assert sent == 0 if kind == "memory" else 0 < sent < len(LARGE)
        nursery.start_soon(ours.send_all, memoryview(LARGE)[sent:])
        assert await received(theirs, len(LARGE)) == LARGE
        nursery.start_soon(theirs.send_all, bytearray(b"thanks"))
        assert await ours.receive() == b"thanks"


@pytest.mark.real_time  # it may wait for TCP's timers
@every_kind
async def test_a_cancelled_receive_loses_nothing(kind: str, files: Files) -> None:
    async with pair(kind, files) as (ours, theirs, _), trio.open_nursery() as nursery:
        nursery.start_soon(theirs.send_all, LARGE)
        data = b""
        while len(data) < len(LARGE):
            with trio.move_on_after(0):
                data += await ours.receive()
            with trio.move_on_after(0.001):
                data += await ours.receive()
        assert data == LARGE


# --- A fault before, during and after each operation ---------------------------------------


@every_fault
async def test_a_fault_before_receiving(kind: str, fault: str, files: Files) -> None:
    async with pair(kind, files) as ends:
        ends.inject(fault)
        assert await outcome(ends.ours.receive()) == RECEIVED[fault]
        await check_that_it_stays_dead(ends.ours, fault)


@every_fault
async def test_a_fault_while_receiving(kind: str, fault: str, files: Files) -> None:
    async def receive() -> None:
        assert await outcome(ends.ours.receive()) == RECEIVED[fault]

    async with pair(kind, files) as ends:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await wait_all_tasks_blocked()
            ends.inject(fault)
        await check_that_it_stays_dead(ends.ours, fault)


@pytest.mark.real_time  # it may wait for TCP's timers
@every_fault
@pytest.mark.parametrize("when", ["before", "while"])
async def test_a_fault_when_sending(kind: str, fault: str, when: str, files: Files) -> None:
    async def send() -> None:
        assert await outcome(send_until_it_fails(ends.ours)) is SENT[fault]

    async with pair(kind, files) as ends:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            if when == "while":
                await wait_all_tasks_blocked()
            ends.inject(fault)
            if fault == "corrupt":  # only a receiver can notice it
                assert await outcome(ends.ours.receive()) is Broken
        await check_that_it_stays_dead(ends.ours, fault)


@every_fault
async def test_a_fault_after_data(kind: str, fault: str, files: Files) -> None:
    """What has arrived before is delivered, unless the stream was closed here or reset."""
    data = LARGE[:40_000]  # several records of TLS

    async def send() -> None:
        with suppress(Broken):
            await ends.theirs.send_all(data)
        if fault != "close":
            ends.inject(fault)

    async with pair(kind, files) as ends:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            heard = await ends.ours.receive()
            if fault == "close":
                ends.inject(fault)
                assert await outcome(ends.ours.receive()) is Closed
            while (last := await outcome(ends.ours.receive())) and isinstance(last, bytes):
                heard += last
        assert last == RECEIVED[fault]
        assert data.startswith(heard) if fault in {"close", "reset"} else heard == data
        await check_that_it_stays_dead(ends.ours, fault)


@pytest.mark.parametrize("kind", KINDS[:3])
async def test_what_has_arrived_is_received_without_waiting(kind: str, files: Files) -> None:
    async with pair(kind, files) as (ours, theirs, _):
        assert ours.receive_now() == b""
        for part in b"one ", b"two":
            await theirs.send_all(part)
        data = b""
        while data != b"one two":
            await trio.lowlevel.checkpoint()
            data += ours.receive_now()
        await theirs.send_all(b"three")
        assert await received(ours, 5) == b"three"


@every_kind
async def test_a_descriptor_is_given_up_before_it_is_closed(kind: str, files: Files) -> None:
    async with pair(kind, files) as (ours, _, _):
        descriptor, seen = ours.descriptor, []
        assert (descriptor is None) == (kind == "memory")
        ours.on_close(lambda: seen.append(ours.descriptor))
        ours.close()
        ours.close()
        assert (seen, ours.descriptor) == ([] if descriptor is None else [descriptor], None)


@pytest.mark.parametrize("kind", KINDS[1:3])
async def test_tls_cannot_be_polled_while_it_holds_records(kind: str, files: Files) -> None:
    async with pair(kind, files) as (ours, theirs, _):
        for part in b"one ", b"two ", b"three":
            theirs.send_now(part)
        await wait_all_tasks_blocked(IDLE_WAIT)
        assert (await ours.receive(), ours.descriptor) == (b"one ", None)
        assert ours.receive_now() == b"two three"
        assert ours.descriptor is not None


@pytest.mark.parametrize("kind", KINDS[1:3])
@pytest.mark.parametrize("last", ["end", "corrupt"])
async def test_tls_cannot_be_polled_for_an_end_that_came_with_data(
    kind: str, last: str, files: Files
) -> None:
    async with pair(kind, files) as ends:
        ends.theirs.send_now(b"data")
        if last == "end":
            ends.theirs.send_eof()
        else:
            ends.inject(last)
        await wait_all_tasks_blocked(IDLE_WAIT)
        assert (ends.ours.receive_now(), ends.ours.descriptor) == (b"data", None)
        assert await outcome(ends.ours.receive()) == RECEIVED[last]


@pytest.mark.parametrize("kind", KINDS[:3])
async def test_a_peer_that_has_stopped_sending_can_still_be_answered(
    kind: str, files: Files
) -> None:
    async with pair(kind, files) as (ours, theirs, wire):
        assert wire
        if "tls" in kind:
            wire.send(BAD_RECORD[:9])  # the end comes in the middle of a record
        wire.shutdown(socket.SHUT_WR)
        assert await ours.receive() == b""
        assert ours.send_now(b"last ") == 5
        await ours.send_all(b"words")
        assert await received(theirs, 10) == b"last words"


@pytest.mark.heavy
@pytest.mark.parametrize("kind", KINDS[:3])
async def test_a_stream_is_closed_just_as_data_arrives(kind: str, files: Files) -> None:
    async def receive() -> None:
        assert await outcome(ours.receive()) in (b"data", Closed)

    for _ in range(20):  # both tasks run in one pass of the scheduler, in a random order
        async with pair(kind, files) as (ours, theirs, _), trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await wait_all_tasks_blocked()
            theirs.send_now(b"data")
            await trio.lowlevel.checkpoint()
            ours.close()


@pytest.mark.parametrize("kind", KINDS[:3])
async def test_the_system_cannot_wait_for_a_socket(
    kind: str, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_: object) -> None:
        raise OSError(errno.ENOSPC, "epoll has too many watches")

    async with pair(kind, files) as (ours, _, _):
        monkeypatch.setattr(trio.lowlevel, "wait_readable", refuse)
        monkeypatch.setattr(trio.lowlevel, "wait_writable", refuse)
        assert await outcome(ours.receive()) is Broken
        assert await outcome(ours.send_all(b"data")) is Broken


# --- A fault in the handshake --------------------------------------------------------------


@pytest.mark.parametrize("fault", RECEIVED)
@pytest.mark.parametrize("as_client", [True, False])
async def test_a_fault_at_each_point_of_the_handshake(
    fault: str, as_client: bool, files: Files
) -> None:
    """The peer's part of the handshake is cut off before, within and after each of its flights."""
    lost = OSError if as_client else Broken
    expected = {
        "end": {lost},
        "reset": {lost},
        "corrupt": {ProtocolError, lost},  # it may look like the start of a long record
        "close": {Closed},
    }[fault]
    flights = 1 if as_client else 2
    for flight in range(flights):
        for share in (0.0, 0.001, 0.5, 0.999):
            found = await interrupted_handshake(files, as_client, fault, flight + share)
            assert found in expected, (flight, share)
    # All that it needs has arrived. It may succeed, and then the stream reports the fault.
    assert await interrupted_handshake(files, as_client, fault, flights) in {*expected, None}


async def interrupted_handshake(
    files: Files, as_client: bool, fault: str, flights: float
) -> type[Exception] | None:
    """Inject a fault after so many flights of the peer. Return the type of our error, if any."""
    context = client_context(*files)
    if as_client:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(files.cert, files.key)
        context.num_tickets = 0
    arrived, leaving = ssl.MemoryBIO(), ssl.MemoryBIO()
    peer = context.wrap_bio(arrived, leaving, as_client, None if as_client else HOST)

    async def play_the_peer(ends: Pair) -> None:
        left, unsent = flights, b""
        while left > 0:
            with suppress(ssl.SSLWantReadError):
                peer.do_handshake()
            if flight := leaving.read():
                cut = int(min(left, 1) * len(flight)) or 1
                await ends.theirs.send_all(flight[:cut])
                left, unsent = left - 1, flight[cut:]
            else:
                arrived.write(await ends.theirs.receive())
        if flights:
            await wait_all_tasks_blocked(IDLE_WAIT)
        if fault == "corrupt" and unsent:  # or a bad record might supply the last byte by chance
            await ends.theirs.send_all(bytes([unsent[0] ^ 0xFF]))
        ends.inject(fault)
        if fault == "corrupt":
            await ends.theirs.send_all(BAD_RECORD * 100)  # enough to fill any record
            ends.inject("end")

    async with pair("tcp") as ends, trio.open_nursery() as nursery:
        nursery.start_soon(outcome, play_the_peer(ends))
        try:
            encrypted = await handshake(files, ends.ours, as_client)
        except (OSError, Broken, Closed, ProtocolError) as error:
            return type(error)
        assert await outcome(encrypted.receive()) == RECEIVED[fault]
    return None


@pytest.mark.parametrize("host", [".example", "a" * 64 + ".example", "a." * 200 + "example"])
async def test_a_name_that_tls_cannot_carry(host: str, files: Files) -> None:
    async with pair("tcp") as ends:
        with pytest.raises(ProtocolError, match="cannot be used with the name"):
            await connect(client_context(*files), ends.ours, host)


# --- Sockets -------------------------------------------------------------------------------


async def test_the_system_asks_whether_an_idle_peer_is_there() -> None:
    async with pair("tcp") as (_, _, wire):
        assert wire
        assert wire.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert wire.getsockopt(socket.IPPROTO_TCP, KEEP_IDLE) < 350
        assert wire.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@every_kind
async def test_a_log_can_name_the_peer(kind: str, files: Files) -> None:
    async with pair(kind, files) as (ours, theirs, _):
        if kind == "memory":
            assert ours.peer
        else:
            assert ours.peer.startswith("127.0.0.1:")
            assert ours.peer != theirs.peer


async def test_macos_knows_nothing_of_a_connection_that_was_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    ends = await tcp()
    monkeypatch.setattr(socket.socket, "getpeername", refuse)
    monkeypatch.setattr(socket.socket, "setsockopt", refuse)
    for end in ends:
        with Stream.over(end) as stream:
            assert stream.peer
