"""``--slow``: one member whose answers are late, on real and on simulated links."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import trio

from bench.harness.relay import Link
from paxoskv import open_kv


@dataclass
class Slowdown:
    """By how many seconds which member answers late, and since when, on trio's clock."""

    seconds: float
    member: int = 0
    since: float = math.inf

    async def choose_coordinator(self, addresses: Sequence[str], down: int, key: str) -> None:
        """Choose the member at which the writers of a key queue, if the last ``down`` are down."""
        if not self.seconds:  # one more client would change the ids of a simulated duel
            return
        async with open_kv(addresses) as kv:
            await kv.get(key)
            links = kv._whole._contention.coordinators._in_order(key)
            members = [addresses.index(str(link.addresses[0])) for link in links]
        self.member = next(each for each in members if each < len(addresses) - down)


class MemberLink(Link):
    """A link to a member. Its answers are late while that member is the slow one."""

    def __init__(self, delay: float, member: int, slowdown: Slowdown) -> None:
        super().__init__(delay)
        self._member = member
        self._slowdown = slowdown

    def answer_delay(self) -> float:
        """Return the delay of the link, plus that of the member."""
        slowdown = self._slowdown
        is_slow = self._member == slowdown.member and trio.current_time() >= slowdown.since
        return self.delay() + slowdown.seconds * is_slow
