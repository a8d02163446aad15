"""Tells an application's log which calls are slow, and what they wait for.

A call may be slow although none of its steps is. So the end of each wait charges the time since the
previous one to a cause, and the log names the largest. The call's :class:`.Deadline` has the sums.

A blocked event loop delays every reply, and would look like a slow member. So while the log is on
and calls are in progress, a task measures how late it wakes up. That time is charged to the loop.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sized
from typing import Final

import trio

from paxoskv._base.logs import BackgroundLogger
from paxoskv._base.slow_keys import SLOW, KeyQuota, loggable
from paxoskv.client.links.link import Link

from .call import Call, Deadline

logger: Final = BackgroundLogger("paxoskv.client.slow")

TURN: Final = "its turn among the clients that write the key"
OWN_WRITE: Final = "another write of this client to the key"
BACKLOG: Final = "the backlog of this client's own calls"
CONNECTION: Final = "the connections to the cluster"
PROGRAM: Final = "this program, such as the function of an update"
_EVENT_LOOP: Final = "this client's event loop, which was blocked or busy"

_HEARTBEAT: Final = SLOW / 5


class SlowCalls:
    """The log of one client, whose rounds carry the ``calls``.

    Attributes:
        is_on: whether the logger was enabled at the last round. It is quicker to test.
    """

    def __init__(self, nursery: trio.Nursery, calls: Sized) -> None:
        self.is_on = logger.isEnabledFor(logging.DEBUG)
        self._nursery, self._calls, self._quota = nursery, calls, KeyQuota()
        self._due, self._blocked = math.inf, 0.0  # the next heartbeat, and the sum of all delays

    def on_round(self, calls: Iterable[Call], *, is_first: bool) -> None:
        """Record that the requests of some calls are about to be sent."""
        self.is_on = logger.logger.isEnabledFor(logging.DEBUG)
        for call in calls if self.is_on else ():
            self.on_call(call, CONNECTION if is_first else BACKLOG)

    def on_call(self, call: Call, cause: str) -> None:
        """Do :meth:`charge` for a call that goes on. The client must be open."""
        self.charge(call.name, call.key, call.deadline, cause)
        if self.is_on and self._due == math.inf:
            self._due = trio.current_time() + _HEARTBEAT
            self._nursery.start_soon(self._measure_delays)

    def on_members(self, call: Call, links: Iterable[Link]) -> None:
        """Record a wait for members. After a lost ballot, the round is due to other writers."""
        members = ", ".join(f"the member at {link.reached}" for link in links) or CONNECTION
        cause = TURN if getattr(call.operation, "lost", 0) else members
        self.charge(call.name, call.key, call.deadline, cause)

    def on_failure(self, call: Call, links: Collection[Link], *, was_sent: bool) -> None:
        """Record the last wait of a call that has failed, or was cancelled."""
        if links and not was_sent:
            self.charge(call.name, call.key, call.deadline, BACKLOG)
        else:
            self.on_members(call, [link for link in links if link.waited or not link.up])

    def charge(self, name: str, key: str, deadline: Deadline, cause: str) -> None:
        """Record that a call has waited for something until now, and log it if it is slow."""
        if not logger.logger.isEnabledFor(logging.DEBUG):
            return
        now = trio.current_time()
        blocked = self._blocked + max(now - self._due, 0.0)
        waits, blocked_before = deadline.waits or (defaultdict(float), blocked)
        waits[_EVENT_LOOP] += blocked - blocked_before
        waits[cause] += now - deadline.began - sum(waits.values())
        deadline.waits, cause = (waits, blocked), max(waits, key=waits.__getitem__)
        if now - deadline.began >= SLOW and self._quota.admits(key, now, cause):
            text = "%s %s waited %.2f s, mostly for %s"
            logger.debug(text, name, loggable(key), now - deadline.began, cause)

    @trio.lowlevel.enable_ki_protection
    async def _measure_delays(self) -> None:
        while self._due < math.inf:
            await trio.sleep_until(self._due)
            self._blocked += (now := trio.current_time()) - self._due
            self._due = now + _HEARTBEAT if self._calls and self.is_on else math.inf
