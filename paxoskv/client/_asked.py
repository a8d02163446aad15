"""A frame of a client, and what one acceptor answers to it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import trio

from ..paxos.messages import Reply
from ..paxos.requests import (
    FETCH,
    FOLLOW,
    READ_LOG,
    RECLAIM,
    SCAN,
    STATUS,
    SURVEY,
    TRACE,
    TURN,
    WATCH,
    Array,
    in_protocol_6,
    usual,
)
from ..wire.frames import encode_requests

_UNUSUAL: Final = frozenset(
    {FETCH, FOLLOW, READ_LOG, RECLAIM, SCAN, STATUS, SURVEY, TRACE, TURN, WATCH}
)
"""The kinds of requests that have no usual answer. Each must be replied to."""


class Frame:
    """A frame for any number of acceptors.

    Args:
        number: its number. No other frame of the client has it.
        requests: what it asks.
        chosen: what it tells; see :func:`.encode_requests`.
        epoch: the number of its epoch.

    Attributes:
        number, requests, epoch: the arguments.
        data: the frame as it travels.
        unusual: the indexes of the requests that have no usual answer.
    """

    __slots__ = ("_chosen", "data", "epoch", "number", "requests", "unusual")

    def __init__(
        self,
        number: int,
        requests: Sequence[Array],
        chosen: Sequence[Sequence[int]] = (),
        epoch: int = 0,
    ) -> None:
        self.number = number
        self.requests = requests
        self.epoch = epoch
        self._chosen = chosen
        self.data = encode_requests(number, requests, chosen, epoch)
        self.unusual = {index for index, request in enumerate(requests) if request[0] in _UNUSUAL}

    def data_for(self, protocol: int) -> bytes:
        """Return the frame as it travels on a connection with this version of the protocol."""
        if protocol > 6:
            return self.data
        requests = [*map(in_protocol_6, self.requests)]
        return encode_requests(self.number, requests, self._chosen, self.epoch)


class Asked:
    """A frame for one acceptor, and the answer.

    Attributes:
        frame: the frame.
        position: how many paced frames the connection had carried when it was sent, with itself.
        again: whether it was sent more than once, so that the acceptor may have had it before.
        sent: when it was sent last, on trio's clock; ``-inf``: it was not sent yet.
        waits: whether the answer may take as long as it likes: it comes with a turn or a new
            version.
        replies: the answer: the replies that are not the usual ones, by index.
        answered: set when the whole answer is there, or the frame was turned away.
        turned_away: whether its epoch is over at the acceptor. Then there are no replies, not even
            the usual ones.
    """

    __slots__ = (
        "again",
        "answered",
        "frame",
        "position",
        "replies",
        "sent",
        "turned_away",
        "waits",
    )

    def __init__(self, frame: Frame, *, waits: bool) -> None:
        self.frame = frame
        self.position = 0
        self.again = False
        self.sent = -math.inf
        self.waits = waits
        self.replies: dict[int, Reply] = {}
        self.answered = trio.Event()
        self.turned_away = False

    @property
    def last_reply(self) -> Reply | None:
        """The reply to the last request, usual or not; None: there is no answer, or not yet."""
        if self.turned_away or not self.answered.is_set():
            return None
        requests = self.frame.requests
        return self.replies.get(len(requests) - 1, usual(requests[-1]))

    @property
    def missed(self) -> bool:
        """Whether it is certain that the acceptor has not taken the frame so far."""
        return self.sent == -math.inf or (self.turned_away and not self.again)
