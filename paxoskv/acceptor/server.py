"""One acceptor as a trio server.

Each connection has a task that receives frames, answers them in order, and sends the answers. It
has one more task for each turn that its client waits for, up to a limit, and one for all that its
client watches. While a client does not read its answers, the server reads nothing more from it. So
a connection takes a bounded amount of memory, and cannot hold up another one. The memory of all
connections together has a limit as well. No answer leaves before what it rests on is on disk:
:mod:`.host` waits for that.

Whatever goes wrong with a connection ends that connection only, unless the error is in ``FATAL``.
"""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, NoReturn

import trio

from ..errors import ProtocolError, StoreError
from ..identity import Address, Identity
from ..limits import (
    COMPLAINT_INTERVAL,
    DEFAULT_KEEP,
    FAREWELL_TIMEOUT,
    FIRST_ONE_WAY,
    GREETING_TIMEOUT,
    MAX_BATCH_BYTES,
    MAX_CONNECTIONS,
    MAX_FRAME_BYTES,
    MAX_FRAME_REQUESTS,
    MAX_GREETING_BYTES,
    MAX_HELD_BYTES,
    MAX_TURNS_AWAITED,
    MIN_IDLE_TIME,
    PROGRESS_BYTES,
    PROGRESS_INTERVAL,
    STALLED_FRAME_TIMEOUT,
)
from ..paxos.messages import Follow, Forget, Turn, Watch
from ..tasks import leaves
from ..wire.epochs import NOTICE, encode_notice, open_notice
from ..wire.frames import FrameBuffer, encode_farewell, encode_replies
from ..wire.greeting import LOWEST, decode_hello, encode_greeting
from ..wire.stream import Stream
from ..wire.tls import Accept, begins_tls
from ._answers import Answer
from ._watches import News
from ._writer_queues import Waiter
from .counters import Reason
from .host import FATAL, Host, Storage

logger: Final = logging.getLogger(__name__)

_ACCEPT_BACKOFF: Final = 0.1
"""Seconds until a listener is tried again after it failed to accept a connection."""


async def serve(
    identity: Identity,
    storage: Storage,
    listeners: Sequence[trio.SocketListener],
    *,
    keep: int = DEFAULT_KEEP,
    task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
) -> NoReturn:
    """Run an acceptor as a server until cancelled.

    ``await nursery.start(serve, identity, storage, listeners)`` returns the address that it listens
    on, as ``HOST:PORT``. Bad data from a client ends only the connection of that client.

    Args:
        identity: the identity of the acceptor, which each client is greeted with.
        storage: where the acceptor keeps what it remembers. Only one server may use it.
        listeners: where to listen. They are closed at the end.
        keep: how many of the newest chosen versions of a key to keep (rule R9).
        task_status: tells ``nursery.start`` the address.

    Raises:
        StoreDamaged: what is on disk is not what was written there. The acceptor must not go on.
            The error comes in an exception group, as do the others in ``FATAL``.
    """
    await Server(Host(identity, storage, keep)).serve(listeners, task_status=task_status)


class ServerStatistics(NamedTuple):
    """What a server holds for its clients at one moment.

    Attributes:
        connections: how many connections it serves.
        held_bytes: the size of their unfinished frames and unsent answers.
        watches: how many watches of keys and prefixes are not answered yet.
    """

    connections: int
    held_bytes: int
    watches: int


class Server:
    """Serves the clients of an acceptor.

    Args:
        host: the acceptor.
        connections: the most connections that it serves at a time.
        encrypt: encrypts each new connection; None: they are not encrypted.
    """

    def __init__(
        self, host: Host, connections: int = MAX_CONNECTIONS, encrypt: Accept | None = None
    ) -> None:
        self.host = host
        self.encrypt = encrypt
        self.max_connections = connections
        self._connections: dict[Connection, None] = {}  # without those that were given up
        self._held = 0  # bytes that all connections hold in memory
        self._complaints = _ThrottledLog(logging.WARNING)
        self._bugs = _ThrottledLog(logging.ERROR)  # apart, so that complaints cannot hide a bug

    def statistics(self) -> ServerStatistics:
        """Return what the server holds for its clients now."""
        return ServerStatistics(len(self._connections), self._held, self.host.watches.count)

    async def serve(
        self,
        listeners: Sequence[trio.SocketListener],
        *,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> NoReturn:
        """Serve until cancelled. The arguments and errors are those of :func:`serve`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.host.run_maintenance)
            retrying = [_RetryingListener(each, self.complain) for each in listeners]
            await nursery.start(trio.serve_listeners, self.handle, retrying)
            host, port = listeners[0].socket.getsockname()[:2]
            task_status.started(str(Address(host, port)))
        raise AssertionError("trio.serve_listeners never returns")

    async def handle(self, accepted: trio.abc.Stream) -> None:
        """Serve one connection until it ends. If cancelled, close it without a farewell.

        Raises:
            BaseExceptionGroup: of errors in ``FATAL``. Any other error is logged.
        """
        peer = "an unknown peer"
        try:
            with Stream.over(accepted) as stream:
                peer = stream.peer
                if self._make_room():
                    await self._serve_connection(Connection(self, stream))
        except* FATAL:
            raise
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            logger.debug("the connection from %s broke", peer)
        except* Exception as group:  # noqa: BLE001 - it must not end the other connections
            self.host.counters.refusals[Reason.INTERNAL_ERROR] += 1
            self._bugs.log(f"closed the connection from {peer} after an unexpected error", group)

    def _make_room(self) -> bool:
        """Return whether one more connection can be served, if need be in place of an idle one."""
        if len(self._connections) < self.max_connections:
            return True
        self.host.counters.refusals[Reason.CONNECTION_LIMIT] += 1
        self.complain(
            f"all {self.max_connections} connections are in use; a higher limit of open files "
            f"(ulimit -n) allows more, up to {MAX_CONNECTIONS}"
        )
        longest = min(self._connections, key=lambda each: each.idle_since)
        if trio.current_time() - longest.idle_since < MIN_IDLE_TIME:
            return False
        self._give_up(longest)  # its client will connect again
        return True

    async def _serve_connection(self, connection: Connection) -> None:
        self._connections[connection] = None
        try:
            await connection.serve()
        finally:
            self._give_up(connection)

    def hold(self, connection: Connection, size: int) -> None:
        """Take note that a connection holds ``size`` bytes more in memory, or less if negative.

        While all together hold too much, close the one with the largest :meth:`Connection.burden`:
        one that has only begun to hold much may soon be done.
        """
        if not size or connection not in self._connections:
            return
        if not connection.held:
            connection.holds_since = trio.current_time()
        connection.held += size
        self._held += size
        while self._held > MAX_HELD_BYTES:
            now = trio.current_time()
            most = max(self._connections, key=lambda each: (each.burden(now), each.held))
            self.complain(f"closed the connection from {most.peer}: it holds {most.held} bytes")
            self.host.counters.refusals[Reason.MEMORY_LIMIT] += 1
            self._give_up(most)

    def _give_up(self, connection: Connection) -> None:
        """Close a connection, and stop counting it and what it holds."""
        if connection in self._connections:
            del self._connections[connection]
            self._held -= connection.held
            connection.scope.cancel()

    def complain(self, what: str) -> None:
        """Log what a client did wrong, but only now and then: clients could fill the log."""
        self._complaints.log(what)


class _ThrottledLog:
    """Logs at most one message per ``COMPLAINT_INTERVAL``, which says how many were left out."""

    def __init__(self, level: int) -> None:
        self._level = level
        self._last = -math.inf  # when it last logged
        self._skipped = 0  # messages that it has left out since then

    def log(self, what: str, error: BaseException | None = None) -> None:
        """Log a message, with the traceback of the error if there is one."""
        now = trio.current_time()
        if now - self._last < COMPLAINT_INTERVAL:
            self._skipped += 1
            return
        skipped = f", and {self._skipped} more of such" if self._skipped else ""
        logger.log(self._level, "%s%s", what, skipped, exc_info=error)
        self._last, self._skipped = now, 0


class _RetryingListener(trio.abc.Listener[trio.SocketStream]):
    """A listener that outlasts errors of single connections, and a shortage of files or memory.

    ``trio.serve_listeners`` would end at any error that it does not know.
    """

    def __init__(self, listener: trio.SocketListener, complain: Callable[[str], None]) -> None:
        self._listener = listener
        self._complain = complain

    async def accept(self) -> trio.SocketStream:
        while True:
            try:
                return await self._listener.accept()
            except OSError as error:
                if error.errno == errno.EINVAL:  # the socket has stopped listening, for good
                    raise
                self._complain(f"cannot accept a connection, and tries again: {error}")
            await trio.sleep(_ACCEPT_BACKOFF)

    async def aclose(self) -> None:
        await self._listener.aclose()


class Connection:
    """The connection of one client.

    Args:
        server: the server that it belongs to.
        stream: the connection.

    Attributes:
        scope: the scope in which it is served. To cancel it is to close the connection.
        peer: the address of its client, as text for the log.
        protocol: the version of the protocol that both sides use, once the client has greeted.
        held: how many bytes it holds in memory, as the server counts them.
        holds_since: when it began to hold any, on trio's clock.
        idle_since: since when it has been waiting for data from its client; ``math.inf`` if it is
            not.
    """

    def __init__(self, server: Server, stream: Stream) -> None:
        self.scope = trio.CancelScope()
        self.peer = stream.peer
        self.protocol = LOWEST
        self.held = 0
        self.holds_since = 0.0
        self.idle_since = math.inf
        self._server = server
        self._host = server.host
        self._stream = stream
        self._sender = _Sender(stream)
        self._buffer = FrameBuffer(MAX_GREETING_BYTES)
        self._client = b""  # the id of the client, once it has greeted
        self._epoch = self._host.membership.epoch  # the last that the client was told of
        self._news: News | None = None  # of what it watches, once it does
        self._began = trio.current_time()  # of an unfinished frame; its progress moves this on
        self._reporting = False  # whether `_report_progress` runs

    def burden(self, now: float) -> float:
        """Return the bytes that it holds times the seconds since it began to hold any."""
        return self.held * (now - self.holds_since)

    async def serve(self) -> None:
        """Serve the client until it disconnects or does something wrong, or the disk fails.

        Raises:
            Exception: an error of the stream, or one that is not expected; possibly in a group.
        """
        farewell = ""
        try:
            with self.scope:
                await self._converse()
        # Several tasks of the connection may fail, so errors come in a group.
        except* FATAL:
            raise
        except* StoreError as group:
            self._host.counters.refusals[Reason.DISK] += 1
            farewell = str(next(leaves(group)))
        except* ProtocolError as group:
            farewell = str(next(leaves(group)))
            self._closed(Reason.PROTOCOL, farewell)
        except* trio.TooSlowError:
            self._closed(Reason.STALLED, "it stalled")
        if farewell:
            with trio.move_on_after(FAREWELL_TIMEOUT) as self.scope, suppress(trio.TooSlowError):
                await self._sender.send(encode_farewell(farewell))

    def _closed(self, reason: Reason, why: str) -> None:
        self._host.counters.refusals[reason] += 1
        self._server.complain(f"closed the connection from {self.peer}: {why}")

    async def _converse(self) -> None:
        """Greet the client and answer its frames. Those that arrive together share a write."""
        if self._server.encrypt is not None:
            with trio.fail_at(self._began + GREETING_TIMEOUT):
                self._stream = await self._server.encrypt(self._stream)
            self._sender = _Sender(self._stream)
        host = self._host
        await self._sender.send(encode_greeting(host.identity, self._epoch, host.unreachable()))
        async with trio.open_nursery() as nursery:
            notify = partial(self._notify, nursery)
            self._host.on_enter[notify] = None
            try:
                # No variable has the data: it would stay in memory while the client is idle.
                while await self._take(await self._receive(), nursery):
                    if self._buffer and self._client and not self._reporting:
                        self._reporting = True
                        nursery.start_soon(self._report_progress)
            finally:
                del self._host.on_enter[notify]
                if self._news is not None:  # not in its own task, which may end before this one
                    self._news.close()
            nursery.cancel_scope.cancel()

    def _notify(self, nursery: trio.Nursery) -> None:
        """Tell the client of a new epoch. So one that is idle follows all changes, too."""
        epoch = self._host.membership.epoch
        if self._client and epoch.number > self._epoch.number:
            self._epoch = epoch
            nursery.start_soon(self._sender.send, encode_notice(epoch))

    async def _report_progress(self) -> None:
        """Show the client that a frame which came in pieces is still arriving, or being stored.

        Otherwise it could not tell a slow connection from a dead one. The sign is a notice of the
        epoch that it knows already, which every client accepts at any time.
        """
        before = -math.inf
        while True:
            await trio.sleep(PROGRESS_INTERVAL)
            is_busy = self.idle_since == math.inf
            if not (is_busy or self._buffer):
                break
            if is_busy or self.idle_since != before:
                before = self.idle_since
                await self._sender.send_made(lambda: encode_notice(self._epoch))
        self._reporting = False

    async def _receive(self) -> bytes:
        """Return the next data, or b"" at the end of the connection.

        Between two frames, a client may be silent for ever.

        Raises:
            trio.TooSlowError: the greeting or the rest of a frame takes too long.
            trio.BrokenResourceError: the connection broke.
        """
        self.idle_since = trio.current_time()
        try:
            if not self._client:
                with trio.fail_at(self._began + GREETING_TIMEOUT):
                    return await self._stream.receive()
            if self._buffer:
                with trio.fail_at(self._began + STALLED_FRAME_TIMEOUT):
                    data = await self._stream.receive()
                # Data earns time, but none can be saved up.
                earned = STALLED_FRAME_TIMEOUT * len(data) / PROGRESS_BYTES
                self._began = min(self._began + earned, trio.current_time())
                return data
            data = await self._stream.receive()
            self._began = trio.current_time()
            return data
        finally:
            self.idle_since = math.inf

    async def _take(self, data: bytes, nursery: trio.Nursery) -> bool:
        """Answer all frames that are complete. Return False at the end of the connection.

        Args:
            data: what has arrived, or b"" at the end of the connection.
            nursery: runs the tasks that wait for turns and news.
        """
        if not data:
            return False
        if not self._client and not self._buffer and begins_tls(data):
            raise ProtocolError("it speaks TLS, and this acceptor was started without certificates")
        host = self._host
        answers = bytearray()
        needs_sync = False  # whether any of them rests on what may not be on disk yet
        asked = 0  # requests and frames since others were served
        complete = False  # whether any frame was
        frames = self._feed(data)
        data = b""
        for payload in frames:
            complete = True
            if not self._client:
                self._client, self.protocol = decode_hello(payload, host.identity.token_base)
                self._buffer.limit = MAX_FRAME_BYTES
                self._notify(nursery)
                continue
            if host.full:
                if answers:  # they must leave first, or they would miss a failure of the disk
                    await self._send(answers, needs_sync)
                answers, needs_sync = bytearray(), False
                await host.room()
            if payload.startswith(NOTICE):
                host.enter(open_notice(payload)[0])
                continue
            if host.acceptor.epoch < self._epoch.number:  # its disk has failed before it had that
                host.enter(self._epoch)
            answer = host.answer(self._client, payload)
            host.counters.add_answer(answer)
            needs_sync = needs_sync or answer.needs_sync
            asked += 1 + answer.asked
            size = len(answers) + answer.size
            is_ready = answer.epoch is not None and not answer.later
            if is_ready and size < MAX_BATCH_BYTES and asked < MAX_FRAME_REQUESTS:
                if answer.number < FIRST_ONE_WAY:
                    answers += encode_replies(answer.number, answer.replies, more=False)
                continue
            if len(answer.later) == answer.asked == 1 and self._waits(answer, nursery):
                continue
            size = len(payload)
            payload = b""
            self._server.hold(self, size)
            for piece in host.pieces(answer, self._client):
                answers += piece
                await self._send(answers, needs_sync)
                answers, asked = bytearray(), 0
                await trio.lowlevel.checkpoint()  # others are served in between
            self._server.hold(self, -size)
        if answers:
            if not needs_sync and host.writer_queues:
                # A Pass wakes the task that grants the next turn. Let that send first: it is on the
                # critical path, and the client takes the acknowledgement as proof that it was sent.
                for _ in range(2):  # trio runs the tasks of one pass in any order
                    await trio.lowlevel.checkpoint()
            await self._send(answers, needs_sync)
        if complete:  # that may have taken long, which is no fault of the next frame
            self._began = trio.current_time()
        return True

    def _waits(self, answer: Answer, nursery: trio.Nursery) -> bool:
        """Return whether another task answers the only request of a frame, as soon as it can.

        That may take a while, so clients send such a request in a frame of its own.
        """
        host, ((_, request),) = self._host, answer.later
        if isinstance(request, Turn):
            room = len(nursery.child_tasks) < MAX_TURNS_AWAITED
            waiter = host.writer_queues.request_turn(request.key, self._client) if room else None
            if waiter is not None:
                nursery.start_soon(self._give_turn, answer, waiter)
            return waiter is not None
        if isinstance(request, Watch | Follow) and not host.has_news(request):
            if self._news is None:
                self._news = News(host.watches)
                nursery.start_soon(self._give_news, self._news)
            return self._news.begin(answer.number, request)
        if isinstance(request, Forget) and self._news is not None:
            self._news.end(request.number)
        return False

    def _feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the payloads of the frames that are complete, and count the rest as held."""
        before = len(self._buffer)
        frames = self._buffer.feed(data)
        data = b""
        for payload in frames:
            if before != len(self._buffer):
                self._server.hold(self, len(self._buffer) - before)
                before = len(self._buffer)
            yield payload
        if before != len(self._buffer):
            self._server.hold(self, len(self._buffer) - before)

    async def _send(self, answers: bytearray, needs_sync: bool) -> None:
        """Send answers, once what they rest on is on disk.

        Args:
            answers: the answers, in frames.
            needs_sync: whether they rest on anything there.
        """
        size = len(answers)
        self._server.hold(self, size)
        if needs_sync:
            await self._host.durable(self._client)
        await self._sender.send(answers)
        self._server.hold(self, -size)

    async def _give_turn(self, answer: Answer, waiter: Waiter) -> None:
        """Tell a client when it has its turn. This needs no sync: see `LatestChosen`."""
        await waiter.wait()
        await self._sender.send_made(lambda: b"".join(self._host.pieces(answer, self._client)))

    async def _give_news(self, news: News) -> None:
        """Tell a client of newer versions, and of keys that have changed."""
        while True:
            await self._tell(*await news.next())

    async def _tell(self, number: int, request: Watch | Follow) -> None:
        """Answer a watch that has ended. This need not wait for the disk either."""
        await self._sender.send_made(
            lambda: encode_replies(number, [(0, self._host.tell(request))], more=False)
        )


class _Sender:
    """Sends data on one connection for several tasks, one after the other.

    If the data of one task was sent only in part, nothing can be sent after it.
    """

    __slots__ = ("_busy", "_cut", "_stream", "_waiting")

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._busy = False  # whether a task sends
        self._waiting = trio.lowlevel.ParkingLot()  # the next tasks; a lock would cost more
        self._cut = False  # whether data was sent only in part

    async def send(self, data: bytes | bytearray) -> None:
        """Send data. The errors are those of :meth:`send_made`."""
        await self.send_made(lambda: data)

    async def send_made(self, make: Callable[[], bytes | bytearray]) -> None:
        """Send the data that ``make`` returns.

        ``make`` is called only when the tasks before are done, so data that waits takes no memory.

        Raises:
            trio.TooSlowError: the client takes too long to read the data.
            trio.BrokenResourceError: the connection broke, or earlier data was sent only in part.
            Exception: any error of ``make``. Then nothing was sent.
        """
        if self._busy:
            await self._waiting.park()  # the task that sends has a time limit
        self._busy = True
        try:
            data = make()
            if self._cut:
                raise trio.BrokenResourceError("something was not sent to its end")
            for start in range(0, len(data), PROGRESS_BYTES):
                piece = data[start : start + PROGRESS_BYTES]
                sent = self._stream.send_now(piece)
                if sent < len(piece):
                    self._cut = True
                    with trio.fail_after(STALLED_FRAME_TIMEOUT):
                        await self._stream.send_all(piece[sent:])
                    self._cut = False
        finally:
            if self._waiting:
                self._waiting.unpark()  # `_busy` stays True: now that task sends
            else:
                self._busy = False
