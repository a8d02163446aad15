"""A client's watches at one acceptor, and their flow control.

An acceptor holds a Watch or a Follow until there is a change to report, so these long polls are
*subscriptions*. Each one sent on a connection is either still wanted, or answered, or followed by a
Forget. Subscriptions and Forgets are *paced*: only a window of them is in flight at a time, so
calls never queue behind thousands. An acceptor processes frames in order, so any response
acknowledges all earlier frames. If the window is full, an empty frame, the *probe*, requests such a
response.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Final

import trio

from ..wire.messages import FORGET
from .pending import Frame, Pending

GRACE: Final = 0.1
"""If a response is expected soon, the Forget is delayed by one to two times this many seconds."""


class Subscription(Pending):
    """A frame with a Watch or a Follow for one acceptor, and its response.

    Args:
        frame: the frame.
        on_answer: called with the subscription when it is answered or rejected.

    Attributes:
        on_answer: the argument.
        forgotten: whether a Forget has followed it, so that the response may report no change.
    """

    __slots__ = ("forgotten", "on_answer")

    def __init__(self, frame: Frame, on_answer: Callable[[Subscription], None]) -> None:
        super().__init__(frame, waits=True)
        self.on_answer = on_answer
        self.forgotten = False


class Subscriptions:
    """The subscriptions of one link. They survive reconnects.

    Args:
        window: the maximum number of unacknowledged paced frames on a connection.
        sent: the unanswered frames of the connection, by number. The link updates it.
        send: sends a frame on the connection.
        own_frame: creates a frame from the requests that it is called with.

    Attributes:
        paced: how many paced frames the connection has carried.
    """

    def __init__(
        self,
        window: int,
        sent: Mapping[int, Pending],
        send: Callable[[Pending], None],
        own_frame: Callable[..., Frame],
    ) -> None:
        self._window = window
        self._sent = sent
        self._send = send
        self._own_frame = own_frame
        self._subscribed: dict[int, Subscription] = {}  # those still wanted, by frame number
        self._connected = False
        # The remaining attributes belong to one connection.
        self._to_subscribe: OrderedDict[int, Subscription] = OrderedDict()  # waits for the window
        self._to_forget: OrderedDict[int, None] = OrderedDict()  # likewise
        self._to_forget_later: list[int] = []
        self._forgetter = trio.lowlevel.ParkingLot()  # `forget_later`, while it has no work
        self.paced = self._acknowledged = 0
        self._probe: Pending | None = None  # until it is answered

    def __len__(self) -> int:
        return len(self._subscribed)

    def connected(self) -> None:
        """Send all wanted subscriptions on a new connection."""
        self._connected = True
        self._to_subscribe.update(self._subscribed)
        self._send_paced()

    def disconnected(self) -> None:
        """Drop the state of a connection that has ended."""
        self._connected = False
        self._to_subscribe.clear()
        self._to_forget.clear()
        self._to_forget_later.clear()
        self.paced = self._acknowledged = 0
        self._probe = None

    def answered(self, pending: Pending) -> bool:
        """Treat any response as an acknowledgement. Return whether it answered the probe."""
        was_probe = pending is self._probe
        if was_probe:
            self._probe = None
        self._acknowledged = max(self._acknowledged, pending.position)
        self._send_paced()
        if isinstance(pending, Subscription):
            self._subscribed.pop(pending.frame.number, None)
            pending.on_answer(pending)
        return was_probe

    def subscribe(self, subscription: Subscription) -> None:
        """Keep a subscription at the acceptor until it is answered, or until :meth:`unsubscribe`.

        It may be one that was unsubscribed earlier. If that is still unanswered, it is not resent.
        """
        number = subscription.frame.number
        self._subscribed[number] = subscription
        if self._connected and number not in self._sent:
            self._to_subscribe[number] = subscription
            self._send_paced()

    def unsubscribe(self, subscription: Subscription, *, expected: bool) -> None:
        """Make sure that the acceptor drops a subscription.

        If it was sent, its response still arrives, unless the connection is lost.

        Args:
            subscription: the subscription.
            expected: whether the response is likely to arrive soon, which would make a Forget
                unnecessary.
        """
        number = subscription.frame.number
        self._subscribed.pop(number, None)
        self._to_subscribe.pop(number, None)
        if number not in self._sent:
            return
        if expected:
            self._to_forget_later.append(number)
            self._forgetter.unpark()
        else:
            self._to_forget[number] = None
            self._send_paced()

    @trio.lowlevel.enable_ki_protection
    async def forget_later(self) -> None:
        """Send Forgets for the subscriptions whose expected responses have not arrived."""
        while True:
            if not self._to_forget_later:
                await self._forgetter.park()
            numbers, self._to_forget_later = self._to_forget_later, []
            await trio.sleep(GRACE)
            self._to_forget.update((number, None) for number in numbers if number in self._sent)
            self._send_paced()

    def _send_paced(self) -> None:
        """Send as much as the window allows. Forgets go first: they free the acceptor's slots."""
        while self._to_forget or self._to_subscribe:
            if self.paced - self._acknowledged >= self._window:
                if self._probe is None:
                    self._probe = Pending(self._own_frame(), waits=False)
                    self._send(self._probe)
                return
            if self._to_forget:
                number, _ = self._to_forget.popitem(last=False)
                self._send_forget(number)
            else:
                _, subscription = self._to_subscribe.popitem(last=False)
                subscription.forgotten = False
                self.paced += 1
                self._send(subscription)

    def _send_forget(self, number: int) -> None:
        """Send the Forget for a subscription, if it still needs one."""
        subscription = self._sent.get(number)
        if not isinstance(subscription, Subscription):
            return
        if not subscription.forgotten and number not in self._subscribed:
            subscription.forgotten = True
            self.paced += 1
            # Marked as a long poll, so that many Forgets do not make the link count as congested.
            self._send(Pending(self._own_frame((FORGET, number)), waits=True))

    def forget_again(self, number: int) -> None:
        """Repeat a Forget that was rejected: the subscription has outlived its epoch."""
        subscription = self._sent.get(number)
        if isinstance(subscription, Subscription):
            subscription.forgotten = False
            self._to_forget[number] = None
