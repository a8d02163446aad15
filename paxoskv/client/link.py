"""The connection to one acceptor. It carries the frames of a client, and is opened again if lost.

Callers hand a frame to :meth:`Link.ask`, which never waits. It sends at once what the system takes;
a task of the link sends the rest, so a caller that is cancelled never leaves half a frame behind.
If the connection is lost before the answer has come, the frame is sent again on the next one. That
is safe, because a request that arrives twice has no further effect. Watches go through
:meth:`Link.subscribe`, which paces them.

A connection is judged by what comes back on it. If the acceptor owes an answer and sends nothing
for ``SILENCE_TIMEOUT``, the connection is replaced, whatever it has carried. While a large frame
arrives, the acceptor reports its progress. Bytes that have left the client prove nothing: the
system's buffers, tunnels and proxies all take data that they may never deliver.

Whatever goes wrong with a connection ends that connection only. The one exception is an
``AssertionError``: it means that the state of the client is wrong, and ends the client.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from random import Random
from typing import Final, NamedTuple, TypeAlias

import trio

from ..errors import PaxosKVError, ProtocolError, StoreError
from ..identity import Address, Epoch
from ..limits import (
    CONNECT_TIMEOUT,
    FIRST_ONE_WAY,
    MAX_GREETING_BYTES,
    MAX_LINK_ADDRESSES,
    MAX_UNANSWERED_BYTES,
    MAX_UNANSWERED_FRAMES,
    PROGRESS_BYTES,
    RECONNECT_FIRST,
    RECONNECT_MAX,
    RECONNECT_URGENT,
    SILENCE_TIMEOUT,
    SLOWEST_LINK,
)
from ..paxos.messages import AcceptorId, Reply, answers
from ..paxos.requests import FORGET, Array, to_request
from ..tasks import leaves, process_ready_io
from ..wire.epochs import NOTICE, encode_notice, open_notice
from ..wire.frames import FrameBuffer, open_replies
from ..wire.greeting import LOWEST, UPGRADE_NOTICE, Greeting, decode_greeting, encode_hello
from ..wire.stream import Stream
from ..wire.tls import Connect, refusal
from ._dial import Dialer
from ._names import why
from ._pending import Frame, Pending
from ._subscriptions import Subscription, Subscriptions

logger: Final = logging.getLogger(__name__)

Welcome: TypeAlias = Callable[["Link", Greeting], "Link | None"]
"""Checks the acceptor that a link has reached, and returns the link that is to use the connection.
If that is another one, or none, this link ends. It raises a :class:`PaxosKVError` if the link
should not lead to this acceptor."""


WINDOW: Final = 256
"""The most subscriptions and Forgets on a connection that the acceptor has not acknowledged."""


class _Greeted(NamedTuple):
    """A connection on which an acceptor has greeted, and nothing else has happened."""

    address: Address
    stream: Stream
    greeting: Greeting


class Link:
    """The connection of a client to one acceptor.

    Args:
        client: the id of the client.
        numbers: yields the numbers of the client's frames. The link takes some for its own.
        address: where to look for the acceptor.
        welcome: checks the acceptor that answers, on each new connection.
        moved: called with the id of its cluster and an epoch, when the acceptor tells of one.
        changed: called when the link has come up, gone down, failed to connect or ended, and when
            it turns out whether the acceptor is :attr:`responsive`.
        rng: draws the lengths of the pauses before it connects again.
        encrypt: encrypts each new connection; None: they are not encrypted.

    Attributes:
        addresses: where to look for the acceptor, the likeliest address first.
        reached: the address that was tried last.
        acceptor: the id of the acceptor that this link is for; None: only its address is known.
        alone: returns whether no other link of the client is up.
        greeting: that of the last acceptor that was welcome, with the latest epoch that it knows.
        closed: whether it has ended, or is about to.
        served: when the acceptor last answered a frame of :meth:`ask` that does not wait.
    """

    def __init__(
        self,
        client: bytes,
        numbers: Iterator[int],
        address: Address,
        welcome: Welcome,
        moved: Callable[[bytes, Epoch], None],
        changed: Callable[[], None],
        rng: Random,
        encrypt: Connect | None = None,
    ) -> None:
        self.addresses = [address]
        self.reached = address
        self.acceptor: AcceptorId | None = None
        self.greeting: Greeting | None = None
        self.closed = False
        self.served = -math.inf
        self.alone: Callable[[], bool] = lambda: False
        self._client = client
        self._numbers = numbers
        self._moved = moved
        self._ours: tuple[bytes, Epoch] | None = None  # see `tell`
        self._tried: dict[Address, PaxosKVError | None] = {}  # why what answers there was refused
        self._dead_ends: set[Address] = set()  # the last attempt there failed, and not by timeout
        self._inherited: _Greeted | None = None  # see `_inherit`
        self._welcome = welcome
        self._changed = changed
        self._rng = rng
        self._encrypt = encrypt
        self._dialer = Dialer()
        self._failures = 0  # attempts in a row without a single answer
        self._attempt = trio.CancelScope()  # around one connection
        self._backoff = trio.CancelScope()  # around the pause before it
        self._life = trio.CancelScope()  # around all of them
        self._down: str | None = "not reached yet"  # why the link is down; None: it is up
        self._lost = ""  # why the last connection was lost
        self._last_heard = 0.0
        self._silence = ""  # what the acceptor did not do in time, if that ended the connection
        self._pending: dict[int, Pending] = {}  # what somebody waits for, by number
        self._sent: dict[int, Pending] = {}  # what this connection has carried, and not answered
        self._owed = 0  # how many of these are no waits
        self._owed_bytes = 0  # and their size
        self._grace_period: Callable[[], float] | None = None  # see `mark_slow`
        self._stream: Stream | None = None  # while it is up
        self._rest: deque[memoryview] = deque()  # what the system did not take at once
        self._writer = trio.lowlevel.ParkingLot()  # the task that sends this, while there is none
        self._send_error: Exception | None = None  # see `_transmit`
        self._subscriptions = Subscriptions(WINDOW, self._sent, self._send, self._own_frame)

    @property
    def up(self) -> bool:
        """Whether the acceptor has greeted on a connection that is still open."""
        return self._down is None

    @property
    def protocol(self) -> int:
        """The version of the protocol on the latest connection; the lowest before the first.

        It may be lower on the next connection, on which unanswered frames are sent again.
        """
        return LOWEST if self.greeting is None else self.greeting.protocol

    @property
    def responsive(self) -> bool:
        """Whether the acceptor can be counted on to answer as quickly as the others.

        After its connection was lost, it must answer something first: it may greet and then hang.
        """
        return self._down is None and self._grace_period is None and not self._failures

    def mark_slow(self, grace_period: Callable[[], float]) -> None:
        """Stop relying on the acceptor, until it responds in time again.

        Args:
            grace_period: returns how many seconds an answer may take.
        """
        if self._grace_period is None:
            self._grace_period = grace_period
            self._changed()

    @property
    def failed(self) -> bool:
        """Whether a connection was lost or could not be made, and no answer has come since."""
        return self._failures > 0

    @property
    def unreachable(self) -> bool:
        """Whether each of its addresses has failed outright, so that waiting would not help."""
        return self._dead_ends.issuperset(self.addresses)

    @property
    def refused(self) -> PaxosKVError | None:
        """An error if a wrong acceptor has answered last at each of the addresses, else None."""
        refusals = [self._tried.get(address) for address in self.addresses]
        return refusals[-1] if all(refusals) else None

    def may_be_at(self, address: Address) -> None:
        """Look for the acceptor at this address too, if it is not where it was."""
        if address not in self.addresses:
            self.addresses.append(address)
            if len(self.addresses) > MAX_LINK_ADDRESSES:
                del self.addresses[1]  # the first is the likeliest, and the last the newest

    def explain(self) -> str:
        """Say why the acceptor has not answered, for an error message."""
        if self._down is not None:
            return self._down
        before = f"{self._lost}; connected again" if self._failures else "connected"
        silent = trio.current_time() - self._last_heard
        owed = f", with {self._owed_bytes} bytes unanswered" * (self._owed_bytes > PROGRESS_BYTES)
        return f"{before}, but silent for {silent:.1f} s{owed}"

    # --- for callers -----------------------------------------------------------------

    def ask(self, frame: Frame, *, waits: bool = False) -> Pending:
        """Send a frame, or keep it until the acceptor takes it. The caller may await the answer.

        Args:
            frame: the frame.
            waits: whether the answer may take as long as it likes.
        """
        pending = Pending(frame, waits=waits)
        if self._is_too_late(frame):
            return pending
        self._pending[frame.number] = pending
        if self._stream is not None and not self._behind:
            self._send(pending)
        return pending

    @property
    def takes_one_way(self) -> bool:
        """Whether a one-way frame may be sent now.

        A slow acceptor must get frames that it responds to, or it could never prove that it has
        recovered. So must one with a backlog, because responses are the link's flow control.
        """
        return self.responsive and not self._rest and not self._behind

    def send_once(self, frame: Frame) -> None:
        """Send a frame if that is possible now. It is never resent, and no response is awaited."""
        if frame.number < FIRST_ONE_WAY:
            self.ask(frame)
            self.forget(frame)
        elif self._stream is not None and not self._is_too_late(frame):
            self._transmit(frame.data)

    def _is_too_late(self, frame: Frame) -> bool:
        """Return whether this is a former member that is not told of the epoch of a frame."""
        return self.closed and self._ours is not None and frame.epoch > self._ours[1].number

    def tell(self, cluster: bytes, epoch: Epoch) -> None:
        """See to it that an acceptor of this cluster hears of an epoch before any further frame."""
        self._ours = cluster, epoch
        self._dialer.allow_stale = True  # from now on, no other cluster can be taken for ours
        theirs = self.greeting
        if self._stream is None or theirs is None or theirs.cluster != cluster:
            return
        if theirs.epoch.number < epoch.number:
            self.greeting = theirs._replace(epoch=epoch)
            self._transmit(encode_notice(epoch))

    def forget(self, frame: Frame) -> None:
        """Take note that nobody waits for the answer to a frame. It is never sent again."""
        self._pending.pop(frame.number, None)

    @property
    def _behind(self) -> bool:
        """Whether the acceptor owes so much that it is sent nothing more for now."""
        return self._owed >= MAX_UNANSWERED_FRAMES or self._owed_bytes >= MAX_UNANSWERED_BYTES

    def _send(self, pending: Pending) -> None:
        data = pending.frame.data_for(self.protocol)
        pending.resent = pending.sent > -math.inf
        pending.replies.clear()  # a part of the answer may have come on the last connection
        pending.sent = trio.current_time()
        pending.position = self._subscriptions.paced
        self._sent[pending.frame.number] = pending
        if not pending.waits:
            self._owed += 1
            self._owed_bytes += len(pending.frame.data)
        self._transmit(data)

    def _transmit(self, data: bytes) -> None:
        """Send what the system takes at once, and let a task send the rest.

        This runs in the task of any caller. So an error is left to the writer, which raises it.
        """
        assert self._stream is not None
        try:
            sent = 0 if self._rest else self._stream.send_now(data)
        except Exception as error:  # noqa: BLE001 - raised by `_write`
            sent, self._send_error = 0, error
        if sent < len(data):
            self._rest.append(memoryview(data)[sent:])
            self._writer.unpark()

    def _send_more(self) -> None:
        """Send what was kept while the acceptor was behind."""
        for number, pending in [*self._pending.items()]:
            if self._behind:
                break
            if number not in self._sent:
                self._send(pending)

    # --- subscriptions ---------------------------------------------------------------

    def subscribe(self, subscription: Subscription) -> None:
        """See :meth:`.Subscriptions.subscribe`."""
        if not self._is_too_late(subscription.frame):
            self._subscriptions.subscribe(subscription)

    def unsubscribe(self, subscription: Subscription, *, expected: bool) -> None:
        """See :meth:`.Subscriptions.unsubscribe`."""
        self._subscriptions.unsubscribe(subscription, expected=expected)

    def _own_frame(self, *requests: Array) -> Frame:
        """Make a frame for this acceptor alone, in the latest epoch that it knows."""
        assert self.greeting is not None
        return Frame(next(self._numbers), requests, (), self.greeting.epoch.number)

    # --- the connection --------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run(self, after: float) -> None:
        """After about so many seconds, keep the link up until it is cancelled, or not needed."""
        try:
            with self._life:
                if after:
                    await self._pause(after)
                await self._keep_up()
        finally:
            self.closed = True
            if self._inherited is not None:
                self._inherited.stream.close()
        self._changed()

    async def _pause(self, seconds: float) -> None:
        """Wait for about so many seconds, or until there is a connection to use."""
        if self._inherited is None:
            with trio.CancelScope() as self._backoff:
                await trio.sleep(seconds * self._rng.uniform(0.5, 1.0))

    async def _keep_up(self) -> None:
        while True:
            refused, absent, timed_out = None, False, False
            reason: str | None = "is reached anew"
            with trio.CancelScope() as self._attempt:
                try:
                    try:
                        reason = await self._connect_and_serve()
                    except PaxosKVError as error:
                        refused, reason = error, str(error)
                    except OSError as error:
                        reason, absent = why(error), True
                        timed_out = isinstance(error, TimeoutError)
                except* AssertionError:
                    raise
                except* (trio.BrokenResourceError, trio.ClosedResourceError):
                    reason = "the connection broke"
                except* Exception as group:
                    reason = f"the connection failed unexpectedly: {next(leaves(group))!r}"
                    if not self._failures or reason != self._lost:  # not for every retry
                        logger.warning("%s: %s", self.reached, reason, exc_info=True)
            if reason is None:
                return
            if self._inherited is not None:
                continue
            if self._dialer.stale and (absent or refused):
                # Who answers at an old address says nothing about where the name leads now.
                refused, reason = None, f"{self._dialer.stale}; at its last known address: {reason}"
            self._failures += 1
            self._lost = reason
            self._down, self._tried[self.reached] = reason, refused
            self._dead_ends &= {*self.addresses} - {self.reached}
            if not (timed_out or self._attempt.cancelled_caught):
                self._dead_ends.add(self.reached)
            self._changed()
            pause = min(RECONNECT_FIRST * 2.0 ** min(self._failures - 1, 16), RECONNECT_MAX)
            awaited = self._subscriptions or any(each.waits for each in self._pending.values())
            if absent and awaited and self.alone():
                pause = min(pause, RECONNECT_URGENT)
            await self._pause(pause)

    def reopen(self) -> None:
        """Give up the connection, and open a new one, on which the acceptor is checked again."""
        self._attempt.cancel()

    def close(self, after: float = 0.0) -> None:
        """End :meth:`run`, after so many seconds: the link is not needed any more."""
        self.closed = True
        self._life.deadline = trio.current_time() + after

    async def _connect_and_serve(self) -> str | None:
        """Open a connection, and use it until it is lost.

        Returns:
            Why it was lost; None: the link is not needed.

        Raises:
            TimeoutError: it was not accepted in time, or the greeting has not come.
            OSError: it cannot be opened, or was lost before the greeting.
            PaxosKVError: a wrong acceptor answers there, or none of this protocol and version, or
                one side refuses the certificate of the other.
            Exception: any other error of the stream, possibly in a group.
        """
        greeted = self._inherited or await self._connect()
        if self._inherited not in (None, greeted):  # too late to cancel its own attempt
            greeted.stream.close()
            return "is reached anew"
        self._inherited = None
        self.reached = greeted.address
        with ExitStack() as cleanup:
            cleanup.enter_context(greeted.stream)
            user = self._welcome(self, greeted.greeting)
            if user is self:
                self._dialer.confirm()
                self.greeting = greeted.greeting
                return await self._serve(greeted.stream)
            if user is not None and user._inherit(greeted):
                cleanup.pop_all()
            return None

    async def _connect(self) -> _Greeted:
        """Connect to the next address, and wait for the greeting. See `_connect_and_serve`."""
        # After a connection that served, the likeliest address comes first again.
        address = self.addresses[max(self._failures - 1, 0) % len(self.addresses)]
        self.reached = address
        with ExitStack() as cleanup:
            stream = cleanup.enter_context(await self._dialer.dial(address))
            self._down = "accepted a connection, but did not greet yet"
            with trio.move_on_after(CONNECT_TIMEOUT):
                if self._encrypt is not None:
                    stream = await self._encrypt(stream, address.host)
                greeting = await _receive_greeting(stream)
                cleanup.pop_all()
                return _Greeted(address, stream, greeting)
        raise TimeoutError(f"accepted a connection, but did not greet within {CONNECT_TIMEOUT} s")

    def _inherit(self, greeted: _Greeted) -> bool:
        """Take over a connection that another link has opened, unless this one needs none.

        The greeting is checked again, as that of any connection of this link.
        """
        if self.up or self.closed or self._inherited is not None:
            return False
        self._inherited = greeted
        self._dead_ends.discard(greeted.address)
        self._attempt.cancel()
        self._backoff.cancel()
        return True

    async def _serve(self, stream: Stream) -> str:
        """Send and receive on a connection until it is lost. Return why it was.

        Raises:
            ExceptionGroup: the errors of the stream.
        """
        self._down = None
        self._tried.clear()
        self._dead_ends.clear()
        self._last_heard = trio.current_time()
        self._silence = ""
        self._grace_period = None
        self._stream = stream
        reason = "the connection broke"
        try:
            self._transmit(encode_hello(self._client))
            if self._ours is not None:
                self.tell(*self._ours)
            self._send_more()
            self._subscriptions.connected()
            self._changed()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, stream)
                nursery.start_soon(self._watch, nursery.cancel_scope)
                nursery.start_soon(self._subscriptions.forget_later)
                reason = await self._read(stream)
                nursery.cancel_scope.cancel()
            if self._silence:
                reason = self._silence
                stream.reset()  # what it still holds would compete with the next connection
        finally:
            self._down = reason
            self._stream = self._send_error = None
            self._rest.clear()
            self._sent.clear()
            self._owed = self._owed_bytes = 0
            self._subscriptions.disconnected()
        return reason

    @trio.lowlevel.enable_ki_protection
    async def _write(self, stream: Stream) -> None:
        """Send what the system did not take at once.

        If this is cancelled in the middle of a frame, the connection has ended as well.
        """
        while True:
            while not self._rest:
                await self._writer.park()
            if self._send_error is not None:
                raise self._send_error
            await stream.send_all(self._rest[0])  # it stays there, so nothing can overtake it
            self._rest.popleft()

    async def _read(self, stream: Stream) -> str:
        """Take answers until the connection is lost. Return why it was."""
        buffer = FrameBuffer()
        while True:
            data = await stream.receive()
            if not data:
                return "closed the connection"
            self._last_heard = trio.current_time()
            try:
                for payload in buffer.feed(data):
                    if payload.startswith(NOTICE):
                        self._take_notice(*open_notice(payload))
                    else:
                        self._take(*open_replies(payload))
            except StoreError as error:
                return f"cannot serve now: {error}"
            except ProtocolError as error:
                return f"broke the protocol: {error}"

    def _take_notice(self, epoch: Epoch, number: int | None) -> None:
        """Take a notice of an epoch, which may turn a frame away.

        Raises:
            ProtocolError: there is no such frame, or no reason to turn it away.
        """
        assert self.greeting is not None
        if epoch.number > self.greeting.epoch.number:
            self.greeting = self.greeting._replace(epoch=epoch)
        self._moved(self.greeting.cluster, epoch)
        if number is None or number >= FIRST_ONE_WAY:
            return
        pending = self._sent.get(number)
        is_member = self.greeting.acceptor in epoch.all_members
        if pending is None or (is_member and epoch.number <= pending.frame.epoch):
            raise ProtocolError("it turned away what was not asked, or belongs to its epoch")
        pending.resent |= bool(pending.replies)  # it had begun to answer
        pending.replies.clear()
        pending.turned_away = True
        match pending.frame.requests:
            # A former member turns everything away. Its link is about to be closed.
            case [(kind, forgotten)] if kind == FORGET and is_member:
                self._subscriptions.forget_again(forgotten)
        self._answered(pending)

    def _take(self, number: int, replies: dict[int, Reply], more: bool) -> None:
        """Take a part of an answer.

        Raises:
            ProtocolError: it is no answer to what was asked.
        """
        pending = self._sent.get(number)
        if pending is None:
            if number >= FIRST_ONE_WAY:
                return  # older acceptors respond to every frame
            raise ProtocolError("an answer to what was not asked, or was answered")
        requests = pending.frame.requests
        for index, reply in replies.items():
            if index >= len(requests) or not answers(
                reply, to_request(requests[index], self._client)
            ):
                raise ProtocolError("a reply that does not fit its request")
        pending.replies.update(replies)
        if more:
            return
        if not pending.replies.keys() >= pending.frame.explicit:
            raise ProtocolError("it left out a reply that nobody can guess")
        self._answered(pending)

    def _answered(self, pending: Pending) -> None:
        """Take note that the acceptor owes nothing more to a frame."""
        number, behind = pending.frame.number, self._behind
        del self._sent[number]
        if not pending.waits:
            self._owed -= 1
            self._owed_bytes -= len(pending.frame.data)
        self._pending.pop(number, None)
        pending.answered.set()
        if behind and not self._behind:
            self._send_more()
        was_probe = self._subscriptions.answered(pending)
        if not (was_probe or pending.waits or pending.turned_away):
            self.served = self._last_heard
        if self._failures:
            self._failures = 0
            self._changed()
        if (
            self._grace_period is not None
            and self._last_heard - pending.sent < self._grace_period()
        ):
            self._grace_period = None
            self._changed()

    @trio.lowlevel.enable_ki_protection
    async def _watch(self, connection: trio.CancelScope) -> None:
        """Give up the connection when an acceptor that owes an answer is silent for too long."""
        while True:
            now = trio.current_time()
            due = now + SILENCE_TIMEOUT  # at the earliest, for what is asked from now on
            owed = next((each for each in self._sent.values() if not each.waits), None)
            if owed is not None:
                patience = SILENCE_TIMEOUT
                if owed.resent:  # the first connection may have been slow, and not dead
                    patience += self._owed_bytes / SLOWEST_LINK
                due = max(self._last_heard, owed.sent) + patience
                if due <= now:
                    self._silence = f"owed an answer, and was silent for {patience:.1f} s"
                    connection.cancel()
                    return
            await trio.sleep_until(min(due, now + SILENCE_TIMEOUT))  # the next may be due sooner
            await process_ready_io()


async def _receive_greeting(stream: Stream) -> Greeting:
    """Receive the greeting, which is all that an acceptor sends before it is asked.

    Raises:
        OSError: the connection was lost before.
        ProtocolError: it is no greeting of this protocol, or there is no common version.
    """
    buffer = FrameBuffer(MAX_GREETING_BYTES)
    while True:
        try:
            data = await stream.receive()
        except trio.BrokenResourceError as error:
            if why_not := refusal(error):
                raise ProtocolError(why_not) from None
            data = b""
        if not data:
            raise OSError("closed the connection before it greeted")
        try:
            payloads = list(buffer.feed(data))
        except ProtocolError:  # it does not begin with the length of a greeting
            raise ProtocolError("it does not greet as a paxoskv acceptor") from None
        for payload in payloads:
            if payload == UPGRADE_NOTICE:
                continue
            greeting = decode_greeting(payload)
            if buffer:
                raise ProtocolError("an acceptor spoke before it was asked")
            return greeting
