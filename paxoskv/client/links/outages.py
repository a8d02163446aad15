"""Tells an application's log when a member is lost, and when it answers again."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

import trio

from paxoskv._base.identity import Address
from paxoskv._base.logs import BackgroundLogger

logger: Final = BackgroundLogger("paxoskv.client.link")

BURST: Final = 3
"""How many losses of one member are logged at once."""

INTERVAL: Final = 30.0
"""After those, one is logged in so many seconds. Links retry, so a lasting loss is not missed."""


class OutageLog:
    """The outages that the links of one client meet. Several links may lead to one address.

    Attributes:
        is_enabled: whether to log. A member reports its peers by itself, and a sibling would only
            repeat its original.
        lost: the addresses whose loss is the last thing logged.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self.lost: set[Address] = set()
        self._paid_until: dict[Address, float] = {}  # each logged loss adds an `INTERVAL`

    def on_failure(self, address: Address, reason: str) -> None:
        """Log that a connection or an attempt has failed, unless that is no news."""
        now = trio.current_time()
        start = max(self._paid_until.get(address, -math.inf), now)
        is_allowed = self.is_enabled and start <= now + (BURST - 1) * INTERVAL
        if is_allowed and address not in self.lost:
            self._paid_until = {at: end for at, end in self._paid_until.items() if end > now}
            self._paid_until[address] = start + INTERVAL
            self.lost.add(address)
            logger.info("lost the member at %s: %s", address, reason)

    def on_answer(self, address: Address, others: Iterable[Address]) -> None:
        """Log that a lost member has answered. It may have been lost at its other addresses."""
        if lost := self.lost & {address, *others}:
            self.lost -= lost
            logger.info("the member at %s answers again", address)
