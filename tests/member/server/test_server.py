"""A server and its clients: it drops those that do harm, and goes on serving the others."""

from __future__ import annotations

import errno
import gc
import ssl
import tracemalloc
import weakref
from collections.abc import Callable
from random import Random
from typing import Any

import cbor2
import pytest
import trio
from trio.testing import MockClock, open_stream_to_socket_listener, wait_all_tasks_blocked

from paxoskv._base.tasks import leaves
from paxoskv._base.throttled_log import COMPLAINT_INTERVAL
from paxoskv.errors import ProtocolError, StoreDamaged
from paxoskv.limits import (
    GREETING_TIMEOUT,
    MAX_BATCH_BYTES,
    MAX_FRAME_BYTES,
    MAX_FRAME_REQUESTS,
    MAX_VALUE_BYTES,
    MIB,
    STALLED_FRAME_TIMEOUT,
)
from paxoskv.member.acceptor import _commits, answers
from paxoskv.member.acceptor.answers import MAX_SEARCHES
from paxoskv.member.acceptor.host import Host
from paxoskv.member.server import server
from paxoskv.member.server.server import MIN_IDLE_TIME, Server
from paxoskv.member.storage.keys import Memory
from paxoskv.net.stream import Stream
from paxoskv.paxos.keyspace import Acceptor
from paxoskv.paxos.messages import (
    Ballot,
    Chosen,
    Instance,
    LatestChosen,
    Prepare,
    Read,
    Refusal,
    Report,
    Request,
    Scan,
    Vote,
    Voted,
)
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import encode_requests, frame, requests_payload
from paxoskv.wire.greeting import decode_greeting, encode_hello
from paxoskv.wire.messages import Pass, Status, Turn, Watch
from tests.member.acceptor.serving import IDENTITY, ME, Peer, SlowDisk, accept, serving
from tests.support.waiting import eventually

FOO = Instance("foo", 0)
READ = Read(FOO)
GOOD = encode_requests(0, [to_array(READ, ME)])
HELLO = encode_hello(ME)


# --- Hostile bytes -------------------------------------------------------------------------


def hostile(rng: Random) -> bytes:
    """Return bytes that are no frames, or too few of them, or something else in good frames."""
    at = rng.randrange(len(GOOD))
    return rng.choice(
        (
            rng.randbytes(rng.randint(1, 300)),
            frame(rng.randbytes(rng.randint(0, 100))),
            GOOD[: at or 1],
            GOOD[:at] + rng.randbytes(1) + GOOD[at + 1 :],
            rng.randint(MAX_FRAME_BYTES + 1, 2**32 - 1).to_bytes(4, "big"),
            frame(b"\x81" * rng.randint(9, 5000)),
            frame(b"\xa1\x00" * rng.randint(9, 5000)),
            frame(cbor2.dumps([rng.randint(-5, 5) for _ in range(5)])),
            encode_requests(0, [(rng.randint(0, 9), "foo", rng.randint(-1, 9), *b"abcdef"[:at])]),
        )
    )


async def test_hostile_bytes_disturb_nobody(autojump_clock: MockClock) -> None:
    rng = Random(1)
    async with serving() as acceptor:
        friend = await acceptor.connect()
        for ver in range(300):
            stream = acceptor.open()
            if rng.random() < 0.7:
                await stream.send_all(HELLO)
            await stream.send_all(b"".join(hostile(rng) for _ in range(rng.randint(1, 3))))
            await stream.send_eof()
            assert await Peer(stream, ME).is_dropped()
            assert await friend.ask(accept("ours", ver)) == [Voted(ver)]


@pytest.mark.parametrize(
    "data",
    [
        HELLO + (MAX_FRAME_BYTES + 1).to_bytes(4, "big"),
        HELLO + frame(b"\x81" * 100_000),
        HELLO + GOOD[:-1] + b"\xff",
        GOOD,
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00",
    ],
    ids=["too long", "nested", "a changed byte", "no greeting", "HTTP", "TLS"],
)
async def test_who_breaks_the_protocol_gets_the_reason_and_is_dropped(
    data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving() as acceptor:
        peer = Peer(acceptor.open(), ME)
        await peer.receive()
        await peer.stream.send_all(data)
        assert type(cbor2.loads(await peer.receive())[0]) is str
        assert await peer.is_dropped()
    assert "closed the connection from memory: " in caplog.text


@pytest.mark.parametrize("bad", [(0, "foo", -1), 5])
async def test_what_came_before_a_bad_request_has_taken_effect(bad: Any) -> None:
    async with serving() as acceptor:
        first, second = await acceptor.connect(), await acceptor.connect()
        arrays = [to_array(accept("foo"), ME), bad, to_array(accept("bar"), ME)]
        await first.stream.send_all(encode_requests(0, arrays))
        assert await first.is_dropped()
        foo, bar = await second.ask(READ, Read(Instance("bar", 0)))
        assert foo == Report(Vote(*accept("foo")[1:3]), 0)
        assert bar == Report(None, -1)


async def test_strangers_do_not_fill_the_log(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving() as acceptor:
        for _ in range(3):
            for _ in range(20):
                stream = acceptor.open()
                await stream.send_all(frame(b"nonsense"))
                assert await Peer(stream, ME).is_dropped()
            await trio.sleep(COMPLAINT_INTERVAL)
    assert len(caplog.records) == 3
    assert caplog.records[1].message.endswith(", and 19 more like it")


# --- Errors are contained ------------------------------------------------------------------


class Failing(Stream):
    """A connection on which one method raises an error."""

    def __init__(self, stream: Stream, method: str, error: Exception) -> None:
        self.peer = stream.peer
        self._stream, self._method, self._error = stream, method, error

    def use(self, method: str) -> Stream:
        if method == self._method:
            raise self._error
        return self._stream

    def close(self) -> None:
        self._stream.close()
        self.use("close")

    def send_now(self, data: bytes | bytearray | memoryview) -> int:
        return self.use("send_now").send_now(data)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self.use("send_all").send_all(data)

    async def receive(self) -> bytes:
        return await self.use("receive").receive()


@pytest.mark.parametrize("method", ["over", "encrypt", "send_now", "send_all", "receive", "close"])
@pytest.mark.parametrize(
    "kind", [trio.BrokenResourceError, trio.ClosedResourceError, OSError, ssl.SSLEOFError, KeyError]
)
async def test_an_error_of_one_connection_ends_only_that(
    method: str,
    kind: type[Exception],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    autojump_clock: MockClock,
) -> None:
    over = Stream.over

    def failing(accepted: trio.abc.Stream) -> Stream:
        stream = Failing(over(accepted), method, kind("planted"))
        stream.use("over")
        return stream

    async def encrypt(stream: Stream) -> Stream:
        assert isinstance(stream, Failing)
        stream.use("encrypt")
        return stream

    async with serving() as acceptor:
        friend = await acceptor.connect()
        monkeypatch.setattr(Stream, "over", failing)
        acceptor.server.encrypt = encrypt
        acceptor.server.warn("a warning must not hide a bug")
        for _ in range(5):
            await acceptor.open().send_eof()
        await wait_all_tasks_blocked()
        assert acceptor.server.statistics() == (1, 0, 0)
        assert await friend.ask(accept("foo")) == [Voted(0)]
        monkeypatch.undo()
        await friend.stream.aclose()
    is_expected = kind in {trio.BrokenResourceError, trio.ClosedResourceError}
    bugs = [each for each in caplog.messages if "after an unexpected error" in each]
    assert len(bugs) == (0 if is_expected else 1)
    assert ("planted" in caplog.text) != is_expected, "the traceback"


@pytest.mark.parametrize(
    ("error", "fatal"),
    [
        (StoreDamaged("planted"), StoreDamaged),
        (AssertionError("planted"), AssertionError),
        (OSError("planted"), AssertionError),
        (trio.BrokenResourceError("planted"), AssertionError),
    ],
)
async def test_r1_an_error_in_the_state_of_the_acceptor_stops_it(
    error: Exception, fatal: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise error

    async def ask() -> None:
        async with serving() as acceptor:
            client = await acceptor.connect()
            await client.send(READ)
            await wait_all_tasks_blocked()

    monkeypatch.setattr(answers.Answers, "answer", fail)
    with pytest.raises(BaseExceptionGroup) as stopped:
        await ask()
    assert [type(each) for each in leaves(stopped.value)] == [fatal]


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ECONNRESET, errno.ETIMEDOUT])
async def test_a_server_goes_on_after_it_could_not_accept(
    number: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors, really = [OSError(number, "planted")], trio.SocketListener.accept

    async def accept_or_fail(listener: trio.SocketListener) -> trio.SocketStream:
        if errors:
            raise errors.pop()
        return await really(listener)

    monkeypatch.setattr(trio.SocketListener, "accept", accept_or_fail)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(Server(Host(IDENTITY, Memory())).serve, listeners)
        stream: Any = await open_stream_to_socket_listener(listeners[0])
        async with stream:
            assert decode_greeting(await Peer(stream, ME).receive()).cluster == IDENTITY.cluster
        nursery.cancel_scope.cancel()
    assert "cannot accept a connection" in caplog.text


async def test_a_connection_that_is_closed_during_a_write_leaves_no_watch(
    disk: SlowDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write cannot be cancelled, so the frames behind it are still taken."""
    monkeypatch.setattr("paxoskv.member.acceptor.host.MAX_GROUP_COMMIT_BYTES", 1)
    requests = Watch("one", -1), accept("foo"), Watch("two", -1)
    frames = [encode_requests(at, [to_array(each, ME)]) for at, each in enumerate(requests)]
    async with serving(disk) as acceptor:
        client, other = await acceptor.connect(socket=True), await acceptor.connect(b"o" * 16)
        disk.hold()
        await client.stream.send_all(b"".join(frames))
        await eventually(lambda: acceptor.server.statistics().watches == 1)
        await wait_all_tasks_blocked()
        monkeypatch.setattr(server, "MAX_HELD_BYTES", acceptor.server.statistics().held_bytes)
        await other.stream.send_all(GOOD[:3])  # over the limit: the writer has held for longer
        await wait_all_tasks_blocked()
        assert acceptor.server.statistics().connections == 1
        disk.go_on()
        await wait_all_tasks_blocked()
        assert acceptor.server.statistics().watches == 0
        await client.stream.aclose()


# --- Time ----------------------------------------------------------------------------------


async def test_between_frames_a_client_may_be_silent(autojump_clock: MockClock) -> None:
    async with serving() as acceptor:
        client = await acceptor.connect()
        await trio.sleep(1000)
        assert await client.ask(READ) == [Report(None, -1)]


@pytest.mark.parametrize("data", [b"", HELLO[:-1]], ids=["nothing", "half a greeting"])
async def test_who_does_not_greet_is_dropped(data: bytes, autojump_clock: MockClock) -> None:
    async with serving() as acceptor:
        stream = acceptor.open()
        await stream.send_all(data)
        assert await Peer(stream, ME).is_dropped()
        assert trio.current_time() == GREETING_TIMEOUT


@pytest.mark.parametrize("pause", [5.0, 40.0])
async def test_a_frame_that_stalls_is_given_up(pause: float, autojump_clock: MockClock) -> None:
    """A byte now and then does not prolong it much. Nor does it matter how long it should be."""
    async with serving() as acceptor:
        client = await acceptor.connect()

        async def dribble() -> None:
            for byte in MAX_FRAME_BYTES.to_bytes(4, "big") + bytes(100):
                await client.stream.send_all(bytes([byte]))
                await trio.sleep(pause)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(dribble)
            assert await client.is_dropped()
            nursery.cancel_scope.cancel()
        assert trio.current_time() < STALLED_FRAME_TIMEOUT + 1


async def test_a_client_that_never_reads_is_given_up(autojump_clock: MockClock) -> None:
    async with serving() as acceptor:
        writer, reader = await acceptor.connect(), await acceptor.connect(reads=False)
        await writer.ask(accept("foo", value=bytes(MAX_VALUE_BYTES)))
        await reader.send(*[READ] * 100)
        await trio.sleep(100)
        assert await reader.is_dropped()
        assert await writer.ask(accept("bar")) == [Voted(0)]


async def test_a_farewell_that_nobody_takes_ends(autojump_clock: MockClock) -> None:
    async with serving() as acceptor:
        peer = Peer(acceptor.open(reads=False), ME)
        await peer.receive()
        await peer.stream.send_all(b"nonsense")
        await trio.sleep(5)
        assert acceptor.server.statistics().connections == 0


# --- Fairness ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("frames", "most"),
    [
        ([[READ] * MAX_FRAME_REQUESTS] * 10, MAX_FRAME_REQUESTS + 1),
        ([[READ]] * 2000, MAX_FRAME_REQUESTS),
        ([[]] * 2000, MAX_FRAME_REQUESTS),
        ([[Scan("", "")] * 200], MAX_SEARCHES + 1),
        ([[Status()]] * 200, 2),
    ],
    ids=["large frames", "small frames", "empty frames", "searches together", "one by one"],
)
async def test_r12_one_client_holds_up_no_other(
    frames: list[list[Request]], most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After so many frames and requests, other tasks run."""
    steps = [0]

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            steps.append(0)

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        def count(*args: Any) -> Any:
            steps[-1] += 1
            return function(*args)

        return count

    monkeypatch.setattr(Host, "answer", counted(Host.answer))
    monkeypatch.setattr(Acceptor, "handle", counted(Acceptor.handle))
    arrays = [[to_array(request, ME) for request in requests] for requests in frames]
    data = b"".join([encode_requests(number, each) for number, each in enumerate(arrays)])
    async with serving() as acceptor, trio.open_nursery() as nursery:
        client = await acceptor.connect(socket=True)
        trio.lowlevel.add_instrument(Steps())
        nursery.start_soon(client.stream.send_all, data)
        for _ in frames:
            await client.parts()
        await client.stream.aclose()
    assert len(frames) <= sum(steps)
    assert max(steps) <= most


async def test_r12_an_answer_is_cut_at_a_size() -> None:
    async with serving() as acceptor:
        client = await acceptor.connect()
        await client.ask(accept("foo", value=bytes(MAX_VALUE_BYTES)))
        await client.send(*[READ] * 20)
        parts = await client.parts()
        assert [[*part] for part in parts] == [[at] for at in range(20)] + [[]]
        await wait_all_tasks_blocked()
        assert acceptor.server.statistics().held_bytes == 0


async def test_r12_small_answers_are_sent_before_they_are_large_together() -> None:
    async with serving() as acceptor:
        writer, reader = await acceptor.connect(), await acceptor.connect(reads=False)
        await writer.ask(accept("foo", value=bytes(MAX_BATCH_BYTES // 2)))
        await reader.stream.send_all(GOOD * 100)
        await wait_all_tasks_blocked()
        assert acceptor.server.statistics().held_bytes < 2 * MAX_BATCH_BYTES


async def test_r12_large_refusals_are_made_as_they_are_sent() -> None:
    """Each shows a vote, and all together may be too large for the memory."""
    large = MAX_BATCH_BYTES // 2
    async with serving() as acceptor:
        client = await acceptor.connect()
        keys = [f"key {number}" for number in range(30)]
        for key in keys:
            await client.ask(accept(key, value=bytes(large), n=2))
        requests = [accept(key) for key in keys]
        answer = acceptor.host.answer(
            ME, requests_payload(0, [to_array(each, ME) for each in requests])
        )
        assert len(answer.replies) == 2
        replies = await client.ask(*requests)
        assert all(isinstance(reply, Refusal) for reply in replies)


# --- Limits --------------------------------------------------------------------------------


async def test_r12_connections_have_a_limit(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """Who was idle for the longest makes room, but nobody who is busy."""
    async with serving(connections=2) as acceptor:
        first, second = await acceptor.connect(), await acceptor.connect()
        assert await Peer(acceptor.open(), ME).is_dropped()
        assert "all 2 connections are in use; a higher limit of open files" in caplog.text
        await trio.sleep(MIN_IDLE_TIME / 2)
        await first.ask(READ)
        await trio.sleep(MIN_IDLE_TIME / 2)
        third = await acceptor.connect()
        assert await second.is_dropped()
        assert await Peer(acceptor.open(), ME).is_dropped()
        for client in (first, third):
            assert await client.ask(READ) == [Report(None, -1)]


async def test_r12_who_waits_for_the_disk_makes_no_room(
    disk: SlowDisk, autojump_clock: MockClock
) -> None:
    async with serving(disk, connections=1) as acceptor:
        client = await acceptor.connect()
        disk.hold()
        await client.send(accept("foo"))
        await trio.sleep(2 * MIN_IDLE_TIME)
        assert await Peer(acceptor.open(), ME).is_dropped()
        disk.go_on()
        assert await client.replies(accept("foo")) == [Voted(0)]


async def test_r12_what_connections_hold_has_a_limit(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Beyond it, one that has held much for long is closed, not the latest one."""
    monkeypatch.setattr(server, "MAX_HELD_BYTES", 3_000_000)
    async with serving() as acceptor:
        clients = []
        for size in (1, 18, 9, 9):
            clients.append(await acceptor.connect())
            begun = MAX_FRAME_BYTES.to_bytes(4, "big") + bytes(size * 100_000)
            await clients[-1].stream.send_all(begun)
            await trio.sleep(0.1)
        assert await clients[1].is_dropped()
        for client in (clients[0], *clients[2:]):
            assert await client.is_silent()
        # What it held does not count any more.
        friend = await acceptor.connect()
        for ver in range(4):
            assert await friend.ask(accept("big", ver, bytes(MAX_VALUE_BYTES))) == [Voted(ver)]


async def test_r12_answers_that_nobody_takes_count() -> None:
    async with serving() as acceptor:
        writer, reader = await acceptor.connect(), await acceptor.connect(reads=False)
        await writer.ask(accept("foo", value=bytes(MIB)))
        assert acceptor.server.statistics().held_bytes == 0
        await reader.send(*[READ] * 40, *[accept("foo", value=bytes(MIB // 4))] * 8)
        await wait_all_tasks_blocked()
        assert 3 * MIB < acceptor.server.statistics().held_bytes < 5 * MIB
        reader.stream.receive_stream.close()
        await wait_all_tasks_blocked()
        assert acceptor.server.statistics().held_bytes == 0


async def test_r12_who_is_idle_holds_nothing() -> None:
    refused = [accept("foo", value=bytes(MIB // 4))] * 8
    async with serving() as acceptor:
        clients = [await acceptor.connect() for _ in range(3)]
        await clients[0].ask(Prepare(FOO, Ballot(9, ME)))
        await clients[0].ask(*refused)
        tracemalloc.start()
        try:
            for client in clients:
                await client.ask(*refused)
            await wait_all_tasks_blocked()
            held, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert held < MIB


@pytest.mark.heavy
async def test_r12_who_is_gone_holds_nothing() -> None:
    """What a connection held must not wait for the garbage collector, which may take long."""

    def connections() -> int:
        return sum(type(each) is server.Connection for each in gc.get_objects())

    async with serving() as acceptor:
        gc.collect()
        gc.disable()
        before = connections()
        try:
            client = await acceptor.connect()
            await client.ask(READ)
            assert connections() == before + 1
            await client.stream.send_all(MAX_FRAME_BYTES.to_bytes(4, "big") + bytes(MIB))
            await client.stream.aclose()
            await wait_all_tasks_blocked()
            assert connections() == before
        finally:
            gc.enable()


# --- What is chosen ------------------------------------------------------------------------


async def test_r8_a_frame_may_say_that_the_proposals_of_others_are_chosen() -> None:
    async with serving() as acceptor:
        client, other = await acceptor.connect(), await acceptor.connect(b"o" * 16)
        number = await client.send(accept("foo"), accept("bar"), accept("baz"))
        await client.parts()
        reads = [Read(Instance(key, 0)) for key in ("foo", "bar", "baz")]
        await other.send(*reads, chosen=[[number]])  # it has not sent that frame
        assert not any(isinstance(reply, Chosen) for reply in await other.replies(*reads))
        await client.send(*reads, chosen=[[number, 1]])
        foo, bar, baz = await client.replies(*reads)
        assert foo == baz == Chosen(accept("foo").proposal, 0)
        assert isinstance(bar, Report)


async def test_r8_what_is_chosen_and_was_not_voted_for_is_looked_up() -> None:
    async with serving() as acceptor:
        client = await acceptor.connect()
        await client.ask(Prepare(FOO, Ballot(9, ME)))
        number = await client.send(accept("foo"))
        await client.parts()
        await client.send(chosen=[[number]])
        await client.parts()
        assert [*acceptor.host.acceptor.missed] == ["foo"]


async def test_r12_frames_that_are_remembered_have_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_commits, "MAX_UNCOMMITTED_BYTES", 1000)
    async with serving() as acceptor:
        client = await acceptor.connect()
        first = await client.send(accept("foo"))
        await client.parts()
        await client.ask(*[accept("bar")] * 3)
        assert not acceptor.host.acceptor.missed_unknown
        await client.send(chosen=[[first]])
        await client.parts()
        assert acceptor.host.acceptor.missed_unknown
        assert acceptor.host.known("foo") == -1


@pytest.mark.parametrize(("checks", "is_remembered"), [(20, True), (40, False)])
async def test_r12_a_frame_waits_only_so_long_for_its_notice(checks, is_remembered) -> None:
    async with serving() as acceptor:
        client = await acceptor.connect()
        number = await client.send(accept("foo"))
        await client.parts()
        to_settle = {vote for _ in range(checks) for vote in acceptor.host.old_votes()}
        assert to_settle == {("foo", 0)}
        await client.send(chosen=[[number]])
        await client.parts()
        assert acceptor.host.known("foo") == (0 if is_remembered else -1)
        assert acceptor.host.acceptor.missed_unknown != is_remembered


# --- Turns ---------------------------------------------------------------------------------


async def test_turns_come_in_order(autojump_clock: MockClock) -> None:
    async with serving() as acceptor:
        first, second, third = [await acceptor.connect(me * 16) for me in (b"1", b"2", b"3")]
        turn = Turn("foo")
        assert await first.ask(turn) == [LatestChosen(-1, None)]
        await second.send(turn)
        assert await second.is_silent()
        await third.send(turn)
        await first.ask(Pass("foo"))
        assert await second.replies(turn) == [LatestChosen(-1, None)]
        assert await third.is_silent()
        assert await third.replies(turn) == [LatestChosen(-1, None)], "it need not wait for ever"


async def test_who_has_left_a_queue_is_forgotten(autojump_clock: MockClock) -> None:
    async with serving() as acceptor:
        client = await acceptor.connect()
        await client.ask(Turn("foo"))
        assert len(acceptor.host.writer_queues) == 1
        await client.stream.aclose()
        await trio.sleep(1.0)
        assert len(acceptor.host.writer_queues) == 0


async def test_an_error_in_a_frame_leaves_nothing_for_the_garbage_collector() -> None:
    """A cycle would keep the traceback alive, and in it any iterator that holds the store open."""
    host = Host(IDENTITY, Memory())
    gc.disable()
    try:
        with pytest.raises(ProtocolError) as raised:
            host.answer(ME, requests_payload(0, [(99,)]))
        error = weakref.ref(raised.value)
        del raised
        assert error() is None
    finally:
        gc.enable()
