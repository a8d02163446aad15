"""Decides how long a newcomer pauses while it copies all keys.

Pauses leave the members to their clients, but the newcomer is ready that much later. Whether the
clients need the pauses depends on processors, disks and distances, so the newcomer measures that.
As a member, it gets the clients' requests too, and compares their rate while it copies with their
rate while it pauses. With 480 and 500 requests a second, the members have time to spare, and short
pauses suffice. With 9,000 and 14,000, the pauses have their full length.

Clients that send at a fixed rate do not slow down until the members are overloaded. So the pauses
also have their full length if the clients alone keep the newcomer's event loop busy.
"""

from __future__ import annotations

from time import thread_time
from typing import Final

import trio

from paxoskv._base.progress import REPORT_INTERVAL
from paxoskv.limits import COPY_REST
from paxoskv.member.acceptor.host import Host

_MIN_WORK: Final = 0.2  # seconds between two pauses; a single page is too short to measure a rate
_MIN_REST: Final = 0.25  # as `COPY_REST`, with time to spare; without pauses, nothing is measured
_SMALL_LOSS: Final = 0.15  # if copying costs clients this share of their rate, pauses begin to grow
_LARGE_LOSS: Final = 0.3  # from this share on, pauses have their full length
_HIGH_UTILIZATION: Final = 0.5  # of one core
_WEIGHT: Final = 1 / 8  # of the newest sample in a moving average


class Pacer:
    """Paces one copy, which begins now."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._since = trio.current_time()  # when the current period of work or pause began
        self._requests = host.counters.requests  # at that time
        # Moving averages:
        self._working_rate = self._pausing_rate = 0.0  # requests per second
        self._utilization = 0.0  # of the event loop, during pauses

    async def pause(self) -> None:
        """Pause between two pages, if clients are active and a pause is due."""
        worked = trio.current_time() - self._since
        if worked < _MIN_WORK:
            return
        working_rate = self._end_period()
        if not self._host.is_busy:
            return
        cpu_time = thread_time()
        await trio.sleep(min(self._rest() * worked, REPORT_INTERVAL))
        utilization = (thread_time() - cpu_time) / (trio.current_time() - self._since)
        self._utilization += _WEIGHT * (utilization - self._utilization)
        self._working_rate += _WEIGHT * (working_rate - self._working_rate)
        self._pausing_rate += _WEIGHT * (self._end_period() - self._pausing_rate)

    def _rest(self) -> float:
        """Return the seconds of pause for each second of work."""
        if not self._pausing_rate or self._utilization > _HIGH_UTILIZATION:
            return COPY_REST
        loss = 1 - self._working_rate / self._pausing_rate
        need = (loss - _SMALL_LOSS) / (_LARGE_LOSS - _SMALL_LOSS)
        return max(_MIN_REST, min(need, 1) * COPY_REST)

    def _end_period(self) -> float:
        """Begin the next period, and return the requests per second of the one that has ended."""
        now, requests = trio.current_time(), self._host.counters.requests
        rate = (requests - self._requests) / (now - self._since)
        self._since, self._requests = now, requests
        return rate
