"""Waiting for news, for one client: newer versions of a key, or changes of keys with a prefix.

All acceptors are asked to tell, and the first that does is enough, for it tells only what is
chosen. A call that waits for that costs no task, and no alarm.

Meanwhile one task looks now and then for itself. So the client notices when there is no quorum, and
also finds what no acceptor was told of, because the writer was lost.

Thousands of watches may begin at once, or have to read their keys again. Their reads take turns,
and their questions are paced by the links, so they delay each other but not the other calls.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final, TypeVar

import trio

from ..errors import PaxosKVError, Unavailable
from ..limits import MAX_ROUND_CALLS, WATCH_POLL_INTERVAL
from ..paxos.messages import END, AcceptorId, Changes
from ..paxos.operation import Done, Known, to_known
from ..paxos.requests import FIND
from ._call import UNFINISHED, Call
from ._rounds import Rounds
from ._waits import FeedWait, KeyWait, Wait
from .cluster import Cluster

_T = TypeVar("_T")

MAX_READS: Final = MAX_ROUND_CALLS
"""The most reads that the watches of a client make at a time. Other calls queue behind these."""

_GATHER: Final = 0.002
"""So many seconds after one acceptor, the others mostly have told of the same changes."""


class Watching:
    """Waits for news.

    Every call may raise :class:`Unavailable`, if there is no quorum, and what
    :meth:`.Rounds.check_open` raises.

    Args:
        cluster: the acceptors.
        rounds: carries the looks.
        timeout: for how many seconds there may be no quorum.
        nursery: where the task runs that looks.
    """

    def __init__(
        self, cluster: Cluster, rounds: Rounds, timeout: float, nursery: trio.Nursery
    ) -> None:
        self._cluster = cluster
        self._rounds = rounds
        self._timeout = timeout
        self._pause = min(timeout / 3, WATCH_POLL_INTERVAL)  # between two looks
        self._nursery = nursery
        self._waits: dict[Wait, None] = {}  # the one that was looked after last comes last
        self._links = cluster.links  # to those that were asked
        # Calls that wait for the same news share a question, as all do that wait for one lock.
        self._shared: dict[tuple[str, int], KeyWait] = {}
        self._reading: set[Wait] = set()  # the reads that have their turn
        self._to_read: OrderedDict[Wait, None] = OrderedDict()  # and those that wait for it
        self._looking = False  # whether the task runs

    async def newer(self, key: str, ver: int) -> Known:
        """Wait until a version above ``ver`` is chosen, and return the highest that is told."""
        wait = self._shared.get((key, ver))
        if wait is None or wait.over.is_set():
            wait = self._shared[key, ver] = KeyWait(self._cluster, key, ver)
        try:
            await self._wait(f"watch {key!r}", wait)
        finally:
            if not wait.calls and self._shared.get((key, ver)) is wait:
                del self._shared[key, ver]
        assert wait.found is not None
        return wait.found

    async def changes(self, feeds: FeedWait) -> dict[AcceptorId, Changes]:
        """Wait until acceptors tell which keys have changed. If this is cancelled, nothing is lost.

        Returns:
            What some acceptors have told. The places of ``feeds`` are behind that now.
        """
        what = f"watch_prefix {feeds.prefix!r}"

        async def find_members() -> None:
            """Any call waits until they are known, or says why they are not."""
            request = FIND, feeds.key, END, feeds.ver
            deadline = trio.current_time() + self._timeout
            await self._rounds.perform(Call("watch_prefix", request, None, deadline, writes=False))

        if not self._cluster.links:
            await self.read(what, feeds.key, find_members)
        if not feeds.changes:
            feeds.reset()
            await self._wait(what, feeds, _GATHER)
        return feeds.take()

    @trio.lowlevel.enable_ki_protection
    async def read(self, what: str, key: str, read: Callable[[], Awaitable[_T]]) -> _T:
        """Make a call for a watch, in its turn. While a quorum answers, the wait has no limit.

        Args:
            what: what error messages call this.
            key: a key to look at meanwhile.
            read: makes the call.
        """
        turn = Wait(key)
        try:
            if len(self._reading) < MAX_READS:
                self._reading.add(turn)
            else:
                self._to_read[turn] = None
                await self._wait(what, turn)
            return await read()
        finally:
            self._to_read.pop(turn, None)
            self._reading.discard(turn)
            if self._to_read and len(self._reading) < MAX_READS:
                turn, _ = self._to_read.popitem(last=False)
                self._reading.add(turn)
                turn.over.set()

    @trio.lowlevel.enable_ki_protection
    async def _wait(self, what: str, wait: Wait, longer: float = 0.0) -> None:
        """Wait until a wait is over, and raise if it has failed.

        Args:
            what: what error messages call this.
            wait: what to wait for.
            longer: for how many seconds to wait for further answers.
        """
        self._rounds.check_open()
        self._waits[wait] = None
        wait.calls += 1
        try:
            if not self._looking:
                self._looking = True
                self._nursery.start_soon(self._look_after)
            if wait.calls == 1:
                wait.begin()
            await wait.over.wait()
            if longer and not wait.failed:
                await trio.sleep(longer)
        finally:
            wait.calls -= 1
            if not wait.calls:
                del self._waits[wait]
                wait.end()
        if wait.failed:
            self._rounds.check_open()
            raise self._rounds.too_late(what, "a quorum")

    def start(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run work for a watch in a task of the client, where no caller can cancel it."""
        self._rounds.check_open()
        self._nursery.start_soon(work)

    def links_changed(self) -> None:
        """Ask new members, too. The others may still answer: what is chosen is so in any epoch."""
        if self._links is not self._cluster.links:
            self._links = self._cluster.links
            for wait in self._waits:
                wait.ask()

    def end(self) -> None:
        """End all calls, for they wait in vain."""
        for wait in self._waits:
            wait.fail()

    # --- looking ---------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _look_after(self) -> None:
        """Look now and then after those who wait, and end them all if there is no quorum."""
        while self._waits:
            await trio.sleep(self._pause)
            for wait in self._waits:
                wait.ask()  # an acceptor that had no room may have some now
            deadline = trio.current_time() + self._timeout - self._pause
            while not await self._look_at_some(deadline):
                # A look may also be late because the client is busy, or because of its key.
                deadline = self._quorum_served() + self._timeout
                if deadline <= trio.current_time():
                    self.end()
                    break
        self._looking = False

    def _quorum_served(self) -> float:
        """Return the latest moment since which a quorum has answered calls."""
        served = {acceptor: link.served for acceptor, link in self._cluster.links.items()}
        for moment in sorted(served.values(), reverse=True):
            if self._cluster.quorums.reached([who for who in served if served[who] >= moment]):
                return moment
        return -math.inf

    async def _look_at_some(self, deadline: float) -> bool:
        """Look after as many waits as fit into a round. Return whether all looks were in time."""
        in_time = True

        @trio.lowlevel.enable_ki_protection
        async def look(wait: Wait) -> None:
            nonlocal in_time
            try:
                await self._look(wait, deadline)
            except Unavailable:
                in_time = False
            except (PaxosKVError, trio.ClosedResourceError):
                wait.fail()

        async with trio.open_nursery() as nursery:
            for wait in [*islice(self._waits, MAX_ROUND_CALLS)]:
                del self._waits[wait]
                self._waits[wait] = None
                nursery.start_soon(look, wait)
        return in_time

    async def _look(self, wait: Wait, deadline: float) -> None:
        """Look whether a quorum knows a newer version.

        A version that is not decided is finished only if the look before has found one, too. Mostly
        its writer is about to do that.
        """
        request = FIND, wait.key, END, wait.ver
        call = Call("watch", request, None, deadline, writes=wait.unfinished)
        done = await self._rounds.perform(call)
        wait.unfinished = done is UNFINISHED
        if isinstance(done, Done) and done.result is not None and done.result.ver > wait.ver:
            wait.find(to_known(*done.result))
