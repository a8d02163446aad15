"""A client's watches at one acceptor, and their flow control.

An acceptor holds a Watch or a Follow until there is a change to report, so these long polls are
*subscriptions*. Each takes a slot at the acceptor. If a subscription is unanswered and not wanted
any more, the client sends a Forget to free its slot.

A client may have thousands of subscriptions, and resends them all after a reconnect. Its reads and
writes must not queue behind those. So subscriptions and Forgets are *paced*: at most ``WINDOW`` of
them are sent before the acceptor acknowledges them.

A subscription's own response cannot be that acknowledgement, because it may take hours. But an
acceptor processes frames in order, so any response acknowledges all earlier frames. If the window
is full, the client sends an empty frame, the *probe*, just to get a response.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, KeysView
from typing import Final

import trio

from paxoskv.wire.messages import FORGET

from ._sending import InFlight
from .pending import Frame, Pending

WINDOW: Final = 256
"""The maximum number of unacknowledged paced frames on a connection."""

GRACE: Final = 0.1
"""If a response is expected soon, the Forget is delayed by one to two times this many seconds."""


class Subscription(Pending):
    """A frame with a Watch or a Follow for one acceptor, and its response.

    Attributes:
        on_answer: called with the subscription when it is answered or rejected.
        forgotten: whether a Forget has followed it, so that the response may report no change.
    """

    __slots__ = ("forgotten", "on_answer")

    def __init__(self, frame: Frame, on_answer: Callable[[Subscription], None]) -> None:
        super().__init__(frame, waits=True)
        self.on_answer = on_answer
        self.forgotten = False

    def withdraw(self) -> None:
        """Reject a frame that has a ``refusal``, and call ``on_answer``."""
        super().withdraw()
        self.on_answer(self)


class SubscriptionPacer:
    """Sends a link's subscriptions and their Forgets on one connection, a window at a time.

    Args:
        subscribed: the subscriptions that are still wanted, by frame number. They belong to the
            link, and so survive a reconnect. Answered ones are removed.
        in_flight: sends frames on the connection.
        own_frame: creates a frame from the requests that it is called with.
    """

    def __init__(
        self,
        subscribed: dict[int, Subscription],
        in_flight: InFlight,
        own_frame: Callable[..., Frame],
    ) -> None:
        self._subscribed = subscribed
        self._in_flight = in_flight
        self._own_frame = own_frame
        self._to_subscribe = OrderedDict(subscribed)  # these wait for room in the window
        self._to_forget: OrderedDict[int, None] = OrderedDict()  # so do these frame numbers
        self._to_forget_later: list[int] = []
        self._forgetter = trio.lowlevel.ParkingLot()  # where `forget_later` waits for work
        self._acknowledged = 0  # how many paced frames the acceptor has processed
        self._probe: Pending | None = None  # until it is answered

    @property
    def queued(self) -> KeysView[int]:
        """The frame numbers of the subscriptions that wait for room in the window."""
        return self._to_subscribe.keys()

    def answered(self, pending: Pending) -> bool:
        """Treat any response as an acknowledgement. Return whether it answered the probe."""
        was_probe = pending is self._probe
        if was_probe:
            self._probe = None
        self._acknowledged = max(self._acknowledged, pending.position)
        self.send_queued()
        if isinstance(pending, Subscription):
            self._subscribed.pop(pending.frame.number, None)
            pending.on_answer(pending)
        return was_probe

    def add(self, subscription: Subscription) -> None:
        """Send a subscription when the window allows, unless it is still in flight."""
        number = subscription.frame.number
        if number not in self._in_flight.frames:
            self._to_subscribe[number] = subscription
            self.send_queued()

    def remove(self, subscription: Subscription, *, expected: bool) -> None:
        """Send a Forget if a subscription is in flight: later, if its response is ``expected``."""
        number = subscription.frame.number
        self._to_subscribe.pop(number, None)
        if number not in self._in_flight.frames:
            return
        if expected:
            self._to_forget_later.append(number)
            self._forgetter.unpark()
        else:
            self._to_forget[number] = None
            self.send_queued()

    @trio.lowlevel.enable_ki_protection
    async def forget_later(self) -> None:
        """Send Forgets for the subscriptions whose expected responses have not arrived."""
        while True:
            if not self._to_forget_later:
                await self._forgetter.park()
            numbers, self._to_forget_later = self._to_forget_later, []
            await trio.sleep(GRACE)
            unanswered = self._in_flight.frames
            self._to_forget.update((number, None) for number in numbers if number in unanswered)
            self.send_queued()

    def send_queued(self) -> None:
        """Send as much as the window allows. Forgets go first: they free the acceptor's slots."""
        while self._to_forget or self._to_subscribe:
            if self._in_flight.paced - self._acknowledged >= WINDOW:
                if self._probe is None:
                    self._probe = Pending(self._own_frame(), waits=False)
                    self._in_flight.send(self._probe)
                return
            if self._to_forget:
                number, _ = self._to_forget.popitem(last=False)
                self._send_forget(number)
            else:
                _, subscription = self._to_subscribe.popitem(last=False)
                subscription.forgotten = False
                self._in_flight.send_paced(subscription)

    def _send_forget(self, number: int) -> None:
        """Send the Forget for a subscription, if it still needs one."""
        subscription = self._in_flight.frames.get(number)
        if not isinstance(subscription, Subscription):
            return
        if not subscription.forgotten and number not in self._subscribed:
            subscription.forgotten = True
            # Marked as a long poll, so that many Forgets do not make the link count as congested.
            self._in_flight.send_paced(Pending(self._own_frame((FORGET, number)), waits=True))

    def forget_again(self, number: int) -> None:
        """Repeat a Forget that was rejected: the subscription has outlived its epoch."""
        subscription = self._in_flight.frames.get(number)
        if isinstance(subscription, Subscription):
            subscription.forgotten = False
            self._to_forget[number] = None
